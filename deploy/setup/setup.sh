#!/usr/bin/env bash
# Installs what a make target needs. It costs a few milliseconds when everything is there.
#
#   setup.sh demo    the project (editable, in .venv), the Debian packages of the demo, etcd in .cache
#   setup.sh         also the tests' packages and the C modules; in .cache a kernel, NBD clients, Pacemaker and the recipes' servers
#   setup.sh slow    also promtool, MinIO and SeaweedFS in .cache
#   setup.sh release also those, Chromium, buildah, and in .cache Kubernetes, libvirt and conda-forge's Python and etcd
#   setup.sh bench   also the servers that the benchmarks compare with, and their plotting tools
#   setup.sh deb     only the tools that build the Debian package
#   setup.sh docs    only the generator of the manual's site, in .cache; release has it too
#   setup.sh fuzz    also the coverage-guided fuzzer
#
# Missing Debian packages are installed through apt, as root or with a sudo that needs no password.
# Otherwise the script prints the command that installs them. It waits for another apt that runs.
#
# Packages of the benchmarks that cannot be installed are no failure: the benchmarks name them.
#
# Nothing outside this tree and the package manager is touched.
set -euo pipefail
cd "$(dirname "$0")/../.."
export PATH="$PATH:/usr/sbin:/sbin"

# One line for each Debian package: its name, then something that shows it is there
# (a command, or an absolute path, maybe with wildcards).
readonly DEMO_PACKAGES="
python3-libnbd  /usr/lib/python3/dist-packages/nbd.py
libnbd-bin      nbdfuse
fuse3           fusermount3
e2fsprogs       mkfs.ext4
e2fsprogs       e2fsck
mount           losetup
mount           mount
mount           umount
gcc             gcc
libc6-dev       /usr/include/stdlib.h
libxxhash-dev   /usr/include/xxhash.h
python3-dev     /usr/include/python3*/Python.h
"

readonly TEST_PACKAGES="
valgrind        /usr/include/valgrind/callgrind.h
libnbd-bin      nbdinfo
libnbd-bin      nbdcopy
libnbd-bin      nbddump
nbdkit          nbdkit
qemu-utils      qemu-img
qemu-utils      qemu-io
qemu-system-x86 qemu-system-x86_64
qemu-system-common qemu-storage-daemon
fio             fio
libssl-dev      /usr/include/openssl/ssl.h
xfsprogs        mkfs.xfs
xfsprogs        xfs_repair
btrfs-progs     mkfs.btrfs
util-linux      blkid
util-linux      unshare
util-linux      nsenter
iproute2        ip
iproute2        tc
nftables        nft
libfaketime     /usr/lib/*/faketime/libfaketimeMT.so.1
systemd         systemd-analyze
debootstrap     debootstrap
xz-utils        unxz
bzip2           bzip2
zstd            pzstd
lz4             lz4
lzop            lzop
fdisk           sfdisk
procps          ps
groff-base      groff
cppcheck        cppcheck
libperl-critic-perl perlcritic
libjson-perl    /usr/share/perl5/JSON.pm
libjson-xs-perl /usr/lib/*/perl5/*/JSON/XS.pm
gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc
libc6-dev-arm64-cross /usr/aarch64-linux-gnu/include/stdlib.h
"

# What only `make test-release` uses. The font is that of the README's picture.
readonly RELEASE_PACKAGES="
buildah      buildah
mmdebstrap   mmdebstrap
containernetworking-plugins /usr/lib/cni/ptp
chromium     chromium
lintian      lintian
restic       restic
fonts-inter  /usr/share/fonts/*/inter
"

readonly DEB_PACKAGES="
build-essential /usr/share/build-essential/list
debhelper       dh
libuv1          /usr/share/doc/libuv1*/copyright
libxxhash-dev   /usr/include/xxhash.h
python3-dev     /usr/include/python3*/Python.h
python3-venv    /usr/lib/python3*/ensurepip/__init__.py
"

# What only the benchmarks use.
readonly BENCH_PACKAGES="
nbdkit              nbdkit
qemu-utils          qemu-nbd
qemu-system-common  qemu-storage-daemon
util-linux          taskset
linux-perf          perf
restic              restic
gcc                 gcc
libc6-dev           /usr/include/stdlib.h
libssl-dev          /usr/include/openssl/ssl.h
"

say() { printf 'set-up: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

# missing_packages LIST
missing_packages() {
    local package shown_by
    while read -r package shown_by; do
        [[ -n $package ]] || continue
        if [[ $shown_by == /* ]]; then
            compgen -G "$shown_by" >/dev/null || echo "$package"
        else
            command -v "$shown_by" >/dev/null || echo "$package"
        fi
    done <<<"$1" | sort -u
}

# install_packages LIST
install_packages() {
    local missing as_root=()
    mapfile -t missing < <(missing_packages "$1")
    ((${#missing[@]})) || return 0
    local by_hand="apt-get update && apt-get install --no-install-recommends ${missing[*]}"
    if ((EUID != 0)); then
        if command -v sudo >/dev/null && sudo -n true 2>/dev/null; then
            as_root=(sudo -n)
        else
            say "these Debian packages are missing: ${missing[*]}"
            fail "install them as root, then run this again:  $by_hand"
        fi
    fi
    command -v apt-get >/dev/null ||
        fail "these packages are missing and there is no apt-get here: ${missing[*]}"
    say "installing Debian packages: ${missing[*]}"
    local log
    log=$(mktemp)
    local apt=(deploy/setup/await-apt.sh "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -q)
    if ! { "${apt[@]}" update &&
        "${apt[@]}" -y install --no-install-recommends "${missing[@]}"; } >"$log"; then
        tail -n 20 "$log" >&2
        rm -f "$log"
        fail "apt failed (above). By hand, as root:  $by_hand"
    fi
    rm -f "$log"
    mapfile -t missing < <(missing_packages "$1")
    ((${#missing[@]} == 0)) || fail "still missing after apt: ${missing[*]}"
}

# The system's own interpreter comes first: Debian builds the libnbd binding for that version only.
choose_python() {
    local candidate
    for candidate in /usr/bin/python3 python3.11 python3 python3.12 python3.13 python3.14; do
        if "$candidate" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' \
            >/dev/null 2>&1; then
            command -v "$candidate"
            return 0
        fi
    done
    fail "no Python 3.11 or newer with venv and pip; on Debian 12:  apt-get install python3 python3-venv"
}

wanted_stamp() {
    echo "$(cat pyproject.toml deploy/setup/setup.sh | sha256sum | cut -d' ' -f1) $PWD"
}

make_venv() {
    local stamp=.venv/set-up-stamp wanted python
    wanted=$(wanted_stamp)
    if [[ -x .venv/bin/python && -f $stamp && $(<"$stamp") == "$wanted" ]]; then
        return 0
    fi
    python=$(choose_python)
    if [[ -e .venv ]] && { [[ ! -f $stamp || $(<"$stamp") != *" $PWD" ]] ||
        ! .venv/bin/python -c 'import pip' 2>/dev/null; }; then
        # Half made, or moved here from another folder: its scripts point elsewhere.
        rm -rf .venv
    fi
    if [[ ! -e .venv ]]; then
        say "making .venv with $("$python" --version) ($python)"
        "$python" -m venv .venv
    fi
    say "installing Python packages"
    .venv/bin/python -m pip install --quiet --disable-pip-version-check --editable . ||
        fail "pip could not install this project's packages (above)"
    echo "$wanted" >"$stamp"
}

# add_extra NAME [PIP OPTION]...: install one of the extras of pyproject.toml.
add_extra() {
    local stamp=.venv/$1-stamp wanted
    wanted=$(wanted_stamp)
    [[ -f $stamp && $(<"$stamp") == "$wanted" ]] && return 0
    say "installing Python packages: $1"
    .venv/bin/python -m pip install --quiet --disable-pip-version-check "${@:2}" --editable ".[$1]" ||
        return 1
    echo "$wanted" >"$stamp"
}

make_site_venv() {
    local folder=.cache/site wanted python
    wanted="$(sha256sum <deploy/site/requirements.txt) $PWD"
    [[ -x $folder/bin/python && -f $folder/stamp && $(<"$folder/stamp") == "$wanted" ]] && return 0
    python=$(choose_python)
    say "installing the site's generator in $folder"
    "$python" -m venv --clear "$folder"
    "$folder/bin/python" -m pip install --quiet --disable-pip-version-check \
        --requirement deploy/site/requirements.txt || fail "pip could not install it (above)"
    echo "$wanted" >"$folder/stamp"
}

if [[ ${1-} == docs ]]; then
    make_site_venv
    exit
fi
if [[ ${1-} == deb ]]; then
    install_packages "$DEB_PACKAGES"
    exit
fi
if [[ ${1-} == demo ]]; then
    install_packages "$DEMO_PACKAGES"
    deploy/setup/fetch-etcd.sh .cache/etcd
    make_venv
    exit
fi
install_packages "$DEMO_PACKAGES$TEST_PACKAGES"
deploy/setup/fetch-guest-kernel.sh .cache/guest-kernel bookworm
deploy/setup/fetch-etcd.sh .cache/etcd
deploy/setup/fetch-services.sh .cache/services
deploy/setup/fetch-clients.sh .cache/clients bookworm
deploy/setup/fetch-clients.sh .cache/clients trixie
make_venv
add_extra test || fail "pip could not install the tests' packages (above)"
.venv/bin/python deploy/setup/c_modules.py
if [[ ${1-} == slow || ${1-} == release ]]; then
    deploy/setup/fetch-promtool.sh .cache/promtool
    deploy/setup/fetch-conda.sh .cache/minio minio-server minio
    deploy/setup/fetch-conda.sh .cache/seaweedfs seaweedfs weed
fi
if [[ ${1-} == release ]]; then
    install_packages "$RELEASE_PACKAGES"
    deploy/setup/fetch-conda.sh .cache/conda-python python python3
    deploy/setup/fetch-conda.sh .cache/conda-etcd etcd etcd
    deploy/setup/fetch-kubernetes.sh .cache/kubernetes
    deploy/setup/fetch-services.sh .cache/libvirt libvirt-daemon-system libvirt-clients
    make_site_venv
    add_extra browser || fail "pip could not install the browser tests' packages (above)"
fi
if [[ ${1-} == bench ]]; then
    # In a subshell, so that a failure there ends only this.
    (install_packages "$BENCH_PACKAGES") || say "the benchmarks go on without these and name them"
    add_extra bench || fail "pip could not install the benchmarks' packages (above)"
fi
if [[ ${1-} == fuzz ]]; then
    # atheris has no wheel for some machines; the fuzz targets then run without coverage guidance.
    add_extra fuzz --only-binary=atheris || true
fi
