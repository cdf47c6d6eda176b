#!/usr/bin/env bash
# Builds the Debian machine that tests/e2e/systemd_machine.py boots: systemd, udev, a kernel with the
# nbd driver, Python and this project's dependencies. The project's own code is not in it; each test
# run brings that. Needs root, 1.5 GB and a few minutes. Does nothing if the machine is up to date.
#
#   build-systemd-guest.sh FOLDER [SUITE]
#
# FOLDER gets `root/` (the file tree), `root.img` (the same as ext4), `vmlinuz` and `initrd.img`.
# SUITE is trixie (Debian 13) unless given. The mirror is the one that apt uses on this machine.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

packages=(
    systemd systemd-sysv udev dbus libpam-systemd login kmod procps util-linux e2fsprogs
    linux-image-cloud-amd64 python3 libnbd-bin fuse3 lvm2 mdadm iproute2 cryptsetup-bin
)
# Timers and services that only cost an emulated processor time.
readonly MASKED=(
    apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer
    e2scrub_reap.service fstrim.timer getty.target ldconfig.service
    systemd-journal-catalog-update.service systemd-hwdb-update.service
)

say() { printf 'set-up: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

project=$(cd "$(dirname "$0")/../.." && pwd)
python=$project/.venv/bin/python
folder=$(realpath -m "$1")
suite=${2:-trixie}
root=$folder/root
# Debian 12 has this in the package systemd.
[[ $suite == bookworm ]] || packages+=(systemd-cryptsetup)

mapfile -t dependencies < <("$python" -c '
import sys, tomllib
print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' <"$project/pyproject.toml")
# The upgrade test also runs the last release, which needs this.
dependencies+=(pydantic)
stamp=$({ cat "$0"; echo "$suite ${dependencies[*]}"; } | sha256sum | cut -d' ' -f1)

mkdir -p "$folder"
# Two test processes may come here at once.
exec 9>"$folder/lock"
flock 9
[[ -f $folder/stamp && $(<"$folder/stamp") == "$stamp" ]] && exit 0

((EUID == 0)) || fail "only root can build the test machine:  sudo $0 $folder $suite"
command -v debootstrap >/dev/null || fail "debootstrap is missing:  make setup"

install_debian() {
    local mirror
    mirror=$("$(dirname "$0")/debian-mirror.sh")
    eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
    export http_proxy https_proxy
    # In a mount namespace, so that an interrupted run leaves no /proc mounted in the tree.
    unshare --mount debootstrap --variant=minbase --include="$(IFS=,; echo "${packages[*]}")" \
        "$suite" "$root" "$mirror"
    rm -rf "$root"/var/cache/apt/archives/*.deb "$root"/usr/share/{doc,locale,man}/*
}

install_dependencies() {
    local version site
    version=$(chroot "$root" python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    site=/usr/local/lib/python$version/dist-packages
    "$python" -m pip install --quiet --disable-pip-version-check --no-compile --only-binary=:all: \
        --python-version "$version" --target "$root$site" "${dependencies[@]}"
    chroot "$root" python3 -m compileall -q "$site"
}

configure() {
    echo guest >"$root/etc/hostname"
    echo '127.0.0.1 localhost guest' >"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
    echo 'LABEL=root / ext4 defaults 0 0' >"$root/etc/fstab"
    chroot "$root" systemctl mask "${MASKED[@]}"
    # The test's way in: a shell on the second serial port, which stays until the very end.
    cat >"$root/etc/systemd/system/test-shell.service" <<'UNIT'
[Unit]
DefaultDependencies=no
After=multi-user.target

[Service]
ExecStartPre=stty -F /dev/ttyS1 raw -echo clocal
ExecStart=sh -c 'exec <>/dev/ttyS1 >&0; echo up; exec sh'
IgnoreSIGPIPE=no

[Install]
WantedBy=multi-user.target
UNIT
    chroot "$root" systemctl enable test-shell.service
}

pack() {
    cp "$root"/boot/vmlinuz-* "$folder/vmlinuz"
    cp "$root"/boot/initrd.img-* "$folder/initrd.img"
    mke2fs -q -t ext4 -L root -d "$root" "$folder/root.img" 2G
}

say "building a Debian ($suite) machine for the tests; this takes a few minutes, once"
rm -rf --one-file-system "$folder"/{stamp,root,root.img}
trap '(($? == 0)) || { tail -n 20 "$folder/log"; say "the build failed: $folder/log"; } >&3 2>&3' EXIT
exec 3>&2 >"$folder/log" 2>&1
install_debian
install_dependencies
configure
pack
echo "$stamp" >"$folder/stamp"
