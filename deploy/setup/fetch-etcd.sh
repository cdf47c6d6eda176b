#!/usr/bin/env bash
# Unpacks Debian's etcd into FOLDER, as `etcd` and `etcdctl`, for the demo and the tests. Installing
# the package instead would start a service. Costs a few milliseconds when it is there already.
#
#   fetch-etcd.sh FOLDER
set -euo pipefail

say() { printf 'set-up: %s\n' "$*" >&2; }

folder=$1
[[ ! -e $folder/complete ]] || exit 0

mkdir -p "$folder"
# Two test processes may come here at once.
exec 9>"$folder/lock"
flock 9
[[ ! -e $folder/complete ]] || exit 0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

update() { "$(dirname "$0")/await-apt.sh" apt-get -q update >>"$work/log"; }
download() { (cd "$work" && apt-get -q download etcd-server etcd-client) >>"$work/log" 2>&1; }

say "fetching etcd (12 MB)"
# The lists may be missing, or older than the archive.
if ! download && ! { update && download; }; then
    tail -n 5 "$work/log" >&2
    say "apt gave no etcd-server. By hand: copy etcd and etcdctl into $folder, then"
    say "  touch $folder/complete"
    exit 1
fi
for package in "$work"/*.deb; do
    dpkg-deb --extract "$package" "$work/files"
done
cp "$work"/files/usr/bin/{etcd,etcdctl} "$folder"
touch "$folder/complete"
