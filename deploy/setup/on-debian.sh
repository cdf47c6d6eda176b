#!/usr/bin/env bash
# Runs a shell command in a copy of this checkout, on a minimal Debian that has only what the README
# asks for. That system is a chroot in FOLDER, made on first use. Needs root and 4 GB.
#
#   on-debian.sh FOLDER SUITE COMMAND
#
# The command has its own mounts and processes, so none of them outlives it.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

readonly PACKAGES=python3,python3-pip,python3-venv,gcc,make,git,ca-certificates
readonly AUTHORITIES=/etc/ssl/certs/ca-certificates.crt

root=$(realpath -m "$1")
cd "$(git -C "$(dirname "$0")" rev-parse --show-toplevel)"
eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
export http_proxy https_proxy

if [[ ! -e $root/complete ]]; then
    mkdir -p "$root"
    unshare --mount debootstrap --variant=minbase --include="$PACKAGES" \
        "$2" "$root" "$(deploy/setup/debian-mirror.sh)" >/dev/null
    # An installed package must start no service.
    printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
    git clone --quiet --no-hardlinks --no-checkout . "$root/checkout"
    touch "$root/complete"
fi
cp --remove-destination /etc/resolv.conf /etc/hosts "$root/etc"
cp "$AUTHORITIES" "$root/authorities.crt"

# The files as they are now, committed or not. What git ignores there stays, such as `.venv`.
git -C "$root/checkout" clean --quiet --force -d --exclude={/.venv,/.cache,/dist}
git ls-files -z --cached --others --exclude-standard --deduplicate |
    tar --create --null --ignore-failed-read --files-from=- | tar --extract --directory "$root/checkout"

# pivot_root, because the kernel gives a process in a plain chroot no user namespace.
# shellcheck disable=SC2016
exec unshare --mount --pid --fork --kill-child sh -ec '
    mount --bind "$0" "$0"; cd "$0"
    mount -t proc proc proc; mount --rbind /dev dev; mount --rbind /sys sys; mount -t tmpfs run run
    pivot_root . mnt; umount --lazy /mnt; cd /checkout
    "$@"; exit' "$root" \
    env -i PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8 CI="${CI-}" PIP_CERT=/authorities.crt \
    http_proxy="${http_proxy-}" https_proxy="${https_proxy-}" bash -ec "$3"
