#!/usr/bin/env bash
# Unpacks `promtool` from Debian's Prometheus into FOLDER, for the tests. Installing the package
# instead would start a service. Costs a few milliseconds when it is there already.
#
#   fetch-promtool.sh FOLDER
set -euo pipefail

say() { printf 'set-up: %s\n' "$*" >&2; }

folder=$1
[[ ! -x $folder/promtool ]] || exit 0

mkdir -p "$folder"
work=$(mktemp -d "$folder/work.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Debian 13 has a package for promtool alone.
update() { "$(dirname "$0")/await-apt.sh" apt-get -q update >>"$work/log"; }
download() {
    (cd "$work" && { apt-get -q download promtool || apt-get -q download prometheus; }) \
        >>"$work/log" 2>&1
}

say "fetching promtool (20 MB)"
# The lists may be missing, or older than the archive.
if ! download && ! { update && download; }; then
    tail -n 5 "$work/log" >&2
    say "apt gave no promtool. By hand: copy it into $folder"
    exit 1
fi
dpkg-deb --extract "$work"/*.deb "$work/files"
mv "$work/files/usr/bin/promtool" "$folder"
