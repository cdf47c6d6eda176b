#!/usr/bin/env bash
# Unpacks Debian's cluster stack and the recipes' servers into FOLDER/root, for the tests. Installing
# the packages instead would start their services. tests/support/lab_packages.py lays the files over
# a test's own view of the system. Costs a few milliseconds when they are there already.
#
#   fetch-services.sh FOLDER [PACKAGE...]
#
# Given packages, it unpacks those instead.
# apt chooses what this machine lacks, so FOLDER is of no use on another machine.
set -euo pipefail

PACKAGES=(
    corosync pacemaker pacemaker-cli-utils resource-agents crmsh pcs
    libxml2-utils kmod psmisc iputils-arping
    nfs-ganesha nfs-ganesha-vfs rpcbind libnfs-utils samba smbclient
    tgt libiscsi-bin qemu-block-extra postgresql postgresql-client drbd-utils
)
(($# == 1)) || PACKAGES=("${@:2}")
readonly PACKAGES

say() { printf 'set-up: %s\n' "$*" >&2; }
is_complete() { [[ -f $folder/complete && $(<"$folder/complete") == "${PACKAGES[*]}" ]]; }

mkdir -p "$1"
folder=$(realpath "$1")
! is_complete || exit 0
# Two test processes may come here at once.
exec 9>"$folder/lock"
flock 9
! is_complete || exit 0

work=$folder/work
rm -rf "$work"
mkdir -p "$work"/{archives/partial,root/usr/{bin,sbin,lib,lib64,libexec,share},root/{etc,var/{lib,log}}}
trap 'rm -rf "$work"' EXIT

update() { "$(dirname "$0")/await-apt.sh" apt-get -q update >>"$work/log"; }
download() {
    apt-get -q -y install --download-only --no-install-recommends --no-upgrade \
        -o Dir::Cache::archives="$work/archives" -o Debug::NoLocking=true \
        "${PACKAGES[@]}" >>"$work/log" 2>&1
}

say "fetching the packages for $1 (up to 100 MB); nothing is installed"
# The lists may be missing, or older than the archive.
if ! download && ! { update && download; }; then
    tail -n 5 "$work/log" >&2
    say "apt could not download these packages: ${PACKAGES[*]}"
    say "run apt-get update as root, then run this again"
    exit 1
fi

# Some packages still name /bin, /sbin and /lib, which are links into /usr on Debian 12.
for name in bin sbin lib lib64; do
    ln -s "usr/$name" "$work/root/$name"
done
shopt -s nullglob
for package in "$work"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" |
        tar --extract --directory "$work/root" --keep-directory-symlink \
            --exclude=./usr/share/{doc,man,locale}
done
# The tests see these files read-only, and `crm` would compile itself at each call.
modules=/usr/lib/python3/dist-packages
for module in "$work/root$modules"/{crmsh,pcs,dacite,parallax,dateutil,lxml}; do
    [[ ! -d $module ]] || /usr/bin/python3 -m compileall -q -s "$work/root" -p / "$module"
done

rm -rf "$folder/complete" "$folder/root"
mv "$work/root" "$folder/root"
echo "${PACKAGES[*]}" >"$folder/complete"
