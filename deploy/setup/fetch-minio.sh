#!/usr/bin/env bash
# Unpacks conda-forge's MinIO into FOLDER, as the S3 server of the slow tests. Debian has none.
# Costs a few milliseconds when it is there already.
#
#   fetch-minio.sh FOLDER
set -euo pipefail

say() { printf 'set-up: %s\n' "$*" >&2; }

folder=$1
[[ ! -x $folder/minio ]] || exit 0

if ! command -v micromamba >/dev/null; then
    say "the tests of S3 are skipped. For them, install micromamba, or copy minio into $folder"
    exit 0
fi

mkdir -p "$folder"
work=$(realpath "$(mktemp -d "$folder/work.XXXXXX")")
trap 'rm -rf "$work"' EXIT

say "fetching MinIO (32 MB)"
if ! micromamba create -y -p "$work/files" -c conda-forge --no-deps minio-server >"$work/log" 2>&1; then
    tail -n 5 "$work/log" >&2
    say "micromamba gave no MinIO. By hand: copy minio into $folder"
    exit 1
fi
mv "$work/files/bin/minio" "$folder"
