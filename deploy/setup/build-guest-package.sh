#!/usr/bin/env bash
# Builds the Debian package for the machine of build-systemd-guest.sh, in a chroot of a copy of that
# machine's root. The machine itself gets no compiler. Needs root and a few minutes. Does nothing if
# the package is up to date.
#
#   build-guest-package.sh FOLDER
#
# FOLDER is that machine's. FOLDER/packages gets the package, etcd, and what the two need there.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

readonly TOOLS=(build-essential debhelper python3-dev python3-venv libxxhash-dev
    libffi8 libuv1 libxxhash0 libzstd1)
readonly SOURCES=(CHANGELOG.md LICENSE README.md pyproject.toml setup.py deploy docs nbdserver repl)
# The manual's site links to these. A change in them is not worth a new package.
readonly LINKED=(CONTRIBUTING.md bench tests)

say() { printf 'set-up: %s\n' "$*" >&2; }

folder=$(realpath "$1")
builder=$folder/builder
cd "$(dirname "$0")/../.."
python=$PWD/.venv/bin/python

exec 9>"$folder/lock"
flock 9
tools_stamp="$(<"$folder/stamp") ${TOOLS[*]}"
stamp=$(find "${SOURCES[@]}" -name __pycache__ -prune -o -type f -print0 | LC_ALL=C sort -z |
    xargs -0 sha256sum | { cat; echo "$tools_stamp ${REPL_COMPILE-}"; } | sha256sum)
[[ -f $folder/packages-stamp && $(<"$folder/packages-stamp") == "$stamp" ]] && exit 0

# In namespaces that end with this script, so that a killed run leaves no mount and no compiler.
inside() {
    eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
    # shellcheck disable=SC2016
    setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child \
        sh -ec 'mount -t proc proc "$0/proc"; mount --rbind /dev "$0/dev"; exec chroot "$0" "$@"' \
        "$builder" env -i PATH=/usr/sbin:/usr/bin LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive \
        http_proxy="${http_proxy-}" https_proxy="${https_proxy-}" "$@"
}

install_tools() {
    rm -rf --one-file-system "$builder"
    cp -a "$folder/root" "$builder"
    rm -rf "$builder"/usr/local/lib/python3*/dist-packages/*
    cp --remove-destination /etc/resolv.conf /etc/hosts "$builder/etc"
    inside apt-get -q update
    # The machine has no /usr/share/doc, where the build finds the notices of those libraries.
    inside apt-get -q -y install --reinstall --no-install-recommends "${TOOLS[@]}"
    echo "$tools_stamp" >"$builder/stamp"
}

# By this machine's pip, which knows its package index.
download_wheels() {
    local version requirements
    version=$(inside python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    mapfile -t requirements < <("$python" -c '
import sys, tomllib
table = tomllib.load(sys.stdin.buffer)
print(*table["build-system"]["requires"], *table["project"]["dependencies"], sep="\n")' <pyproject.toml)
    "$python" -m pip download --quiet --disable-pip-version-check --only-binary=:all: \
        --python-version "$version" --dest "$builder/wheels" "${requirements[@]}" \
        --requirement deploy/debian/requirements.txt --requirement deploy/site/requirements.txt
}

build() {
    rm -rf "$builder"/{source,packages}
    mkdir -p "$builder"/{source,packages/partial}
    cp -a "${SOURCES[@]}" "${LINKED[@]}" "$builder/source"
    inside PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels REPL_COMPILE="${REPL_COMPILE:-yes}" \
        DEBEMAIL="The test's builder <builder@test.invalid>" /source/deploy/debian/build.sh /packages
    cp "$folder/root/var/lib/dpkg/status" "$builder/status-without-tools"
    inside apt-get -q update
    inside sh -c 'apt-get -q -y install --download-only --no-install-recommends \
        -o Dir::State::status=/status-without-tools -o Dir::Cache::archives=/packages \
        /packages/repl_*.deb etcd-server'
    mkdir "$folder/packages"
    cp "$builder"/packages/*.deb "$folder/packages"
}

say "building the Debian package for the test machine; this takes a few minutes"
rm -rf "$folder"/{packages,packages-stamp}
trap '(($? == 0)) || { tail -n 60 "$folder/log"; say "the build failed: $folder/log"; } >&3 2>&3' EXIT
exec 3>&2 >"$folder/log" 2>&1
[[ -f $builder/stamp && $(<"$builder/stamp") == "$tools_stamp" ]] || install_tools
download_wheels
build
echo "$stamp" >"$folder/packages-stamp"
