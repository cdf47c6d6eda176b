#!/usr/bin/env bash
# Unpacks the NBD clients of a Debian release into FOLDER/SUITE, for the interoperability tests.
# Nothing is installed, and the machine's apt keeps its sources. Costs a few milliseconds when they
# are there already.
#
#   fetch-clients.sh FOLDER SUITE
#
# FOLDER/SUITE/bin gets a starter for each program, which runs it through that release's own loader
# and libraries. For the machine's own release, the starters run the installed programs.
set -euo pipefail

readonly PACKAGES=(qemu-utils qemu-system-x86 libnbd-bin python3-libnbd nbdkit fio)
readonly PROGRAMS=(
    qemu-img qemu-io qemu-storage-daemon qemu-system-x86_64
    nbdinfo nbdcopy nbddump nbdfuse nbdkit fio python3
)

say() { printf 'set-up: %s\n' "$*" >&2; }

suite=$2
mkdir -p "$1/$suite"
folder=$(realpath "$1/$suite")
root=$folder/root
work=$folder/work
stamp="$(sha256sum <"$0") $folder"

# Two test processes may come here at once.
exec 9>"$folder/lock"
flock 9
[[ -f $folder/complete && $(<"$folder/complete") == "$stamp" ]] && exit 0

# With an empty status file, apt fetches every library, down to libc.
private_apt() {
    apt-get -q -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::Etc::Preferences=- -o Dir::Etc::PreferencesParts=- -o APT::Default-Release= \
        -o Dir::State="$work" -o Dir::State::status="$work/status" -o Dir::Cache="$work" \
        -o Debug::NoLocking=true "$@"
}

download() {
    local keys=/usr/share/keyrings/debian-archive-keyring.gpg
    echo "deb [signed-by=$keys] $("$(dirname "$0")/debian-mirror.sh") $suite main" >"$work/sources.list"
    : >"$work/status"
    private_apt update &&
        private_apt -y install --download-only --no-install-recommends "${PACKAGES[@]}"
}

unpack() {
    local name package
    for name in bin sbin lib lib64; do
        mkdir -p "$root/usr/$name"
        ln -s "usr/$name" "$root/$name"
    done
    for package in "$work"/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$package" |
            tar --extract --directory "$root" --keep-directory-symlink \
                --exclude=./usr/share/{doc,man,locale}
    done
}

# nbdkit would look for a plugin or a filter among the machine's own.
name_modules_by_path() {
    echo "modules=${1@Q}"
    cat <<'LINES'
for word; do
    shift
    [[ $word != --filter=* ]] || word=--filter=$modules/filters/nbdkit-${word#*=}-filter.so
    [[ ! -f $modules/plugins/nbdkit-$word-plugin.so ]] || word=$modules/plugins/nbdkit-$word-plugin.so
    set -- "$@" "$word"
done
LINES
}

# The loader takes the path as an option: LD_LIBRARY_PATH would reach the machine's programs too.
write_starter() {
    local loader=("$root"/usr/lib/*/ld-linux*.so.?) libraries command
    libraries=$(dirname "${loader[0]}")
    command=("${loader[0]}" --inhibit-cache --library-path "$libraries:$libraries/ceph" "$root/usr/bin/$1")
    case $1 in
    qemu-*) command=(env QEMU_MODULE_DIR="$libraries/qemu" "${command[@]}") ;;&
    qemu-system-*) command+=(-L "$root/usr/share/qemu" -L "$root/usr/share/seabios") ;;
    esac
    {
        echo '#!/bin/bash'
        [[ $1 != nbdkit ]] || name_modules_by_path "$libraries/nbdkit"
        printf 'exec %s "$@"\n' "${command[*]@Q}"
    } >"$folder/bin/$1"
    chmod +x "$folder/bin/$1"
}

rm -rf "$folder"/{complete,bin,root,work}
mkdir -p "$folder/bin" "$work"/{lists,archives}/partial
trap 'rm -rf "$work"' EXIT

if grep -qx "VERSION_CODENAME=$suite" /etc/os-release; then
    ln -s "${PROGRAMS[@]/#//usr/bin/}" "$folder/bin"
else
    say "fetching the NBD clients of Debian $suite (90 MB); nothing is installed"
    if ! download >"$work/log" 2>&1; then
        tail -n 5 "$work/log" >&2
        say "apt could not download these packages of $suite: ${PACKAGES[*]}"
        say "upgrade debian-archive-keyring, then run this again"
        exit 1
    fi
    unpack
    for program in "${PROGRAMS[@]}"; do
        write_starter "$program"
    done
fi
echo "$stamp" >"$folder/complete"
