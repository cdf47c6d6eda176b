#!/usr/bin/env bash
# Installs conda-forge's newest PACKAGE into FOLDER, for slow tests that need what Debian lacks.
# Costs a few milliseconds when it is there already. Delete FOLDER to get a newer one.
#
#   fetch-conda.sh FOLDER PACKAGE PROGRAM
set -euo pipefail

say() { printf 'set-up: %s\n' "$*" >&2; }

folder=$(realpath -m "$1") package=$2 program=$1/bin/$3
[[ ! -x $program ]] || exit 0

if ! command -v micromamba >/dev/null; then
    say "the tests with $package are skipped. For them, install micromamba, or provide $program"
    exit 0
fi

say "fetching conda-forge's $package"
rm -rf "$folder"
trap 'rm -rf "$folder"' EXIT
if ! said=$(micromamba create -y -p "$folder" -c conda-forge "$package" 2>&1); then
    tail -n 5 <<<"$said" >&2
    say "micromamba gave no $package. By hand: provide $program"
    exit 1
fi
trap - EXIT
