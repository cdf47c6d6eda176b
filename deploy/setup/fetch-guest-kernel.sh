#!/usr/bin/env bash
# Puts the kernel of a Debian release into FOLDER/SUITE, for the emulated machine of the tests
# (tests/e2e/emulated.py): the image as `vmlinuz` and the few modules that the machine loads. Nothing
# is installed, and this machine's apt keeps its sources. Costs a few milliseconds when it is there
# already.
#
#   fetch-guest-kernel.sh FOLDER SUITE [PACKAGE.deb]
#
# The package is that release's smallest kernel with the nbd driver, about 30 MB. It is fetched through
# apt unless it is given.
set -euo pipefail

readonly META_PACKAGE=linux-image-cloud-amd64
readonly VIRTIO='failover|net_failover|virtio(_ring|_pci|_pci_modern_dev|_pci_legacy_dev|_net|_blk)?'
readonly NFS='nfs|nfsv4|sunrpc|lockd|grace|fscache|netfs|dns_resolver'
readonly SMB='cifs(_md4|_arc4)?|cmac|gcm|ccm|ctr|ecb|ghash-generic|gf128mul|sha512_generic|nls_utf8'
readonly MODULES="/(nbd|drbd|lru_cache|libcrc32c|$NFS|$SMB|$VIRTIO)\\.ko\$"

say() { printf 'set-up: %s\n' "$*" >&2; }
is_complete() { [[ -f $folder/complete && $(<"$folder/complete") == "$MODULES" ]]; }

suite=$2
folder=$1/$suite
given=${3:-}
! is_complete || exit 0

mkdir -p "$folder"
# Two test processes may come here at once.
exec 9>"$folder/lock"
flock 9
! is_complete || exit 0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# apt with the sources of that release alone, and with lists of its own.
private_apt() {
    "$1" -q -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::Etc::Preferences=- -o Dir::Etc::PreferencesParts=- -o APT::Default-Release= \
        -o Dir::State="$work" -o Dir::State::status="$work/status" -o Dir::Cache="$work" \
        -o APT::Architecture=amd64 -o Acquire::Languages=none -o Debug::NoLocking=true "${@:2}"
}

# The metapackage's only dependency is the kernel that is current.
current_package() {
    private_apt apt-cache depends "$META_PACKAGE" | awk '$1 == "Depends:" { print $2 }'
}

download() {
    local keys=/usr/share/keyrings/debian-archive-keyring.gpg package
    echo "deb [signed-by=$keys] $("$(dirname "$0")/debian-mirror.sh") $suite main" >"$work/sources.list"
    : >"$work/status"
    mkdir -p "$work"/{lists,archives}/partial
    private_apt apt-get update || return
    package=$(current_package)
    [[ -n $package ]] && (cd "$work" && private_apt apt-get download "$package")
}

if [[ -z $given ]]; then
    say "fetching the kernel of Debian $suite for the emulated machine of the tests (30 MB)"
    if ! download >"$work/log" 2>&1; then
        tail -n 5 "$work/log" >&2
        say "apt gave no $META_PACKAGE of $suite. By hand: get the package that it depends on, then"
        say "  $0 $1 $suite PACKAGE.deb"
        exit 1
    fi
    given=("$work"/linux-image-*.deb)
fi

mkdir "$work/files"
dpkg-deb --fsys-tarfile "${given[0]}" | tar -x -C "$work/files"
rm -rf "$folder/modules"
mkdir "$folder/modules"
# Debian 13 has them under /usr, and compressed.
find "$work/files" -regextype posix-extended -regex ".*${MODULES%$}(\.xz)?" \
    -exec cp -t "$folder/modules" {} +
find "$folder/modules" -name '*.xz' -exec unxz {} +
cp "$work"/files/boot/vmlinuz-* "$folder/vmlinuz"
echo "$MODULES" >"$folder/complete"
