#!/usr/bin/env bash
# Builds the manual's site, and prints the path of its first page. Every warning is a failure.
#
#   build.sh PYTHON TREE FOLDER
#
# PYTHON has the packages of requirements.txt. TREE is the source tree, with docs/README.md.
# The site replaces FOLDER/html, unless the build fails.
set -euo pipefail

say() { printf 'docs: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

(($# == 3)) || fail "usage: $0 PYTHON TREE FOLDER"
python=$1
tree=$2
folder=$(realpath -m "$3")

# Always from nothing: Sphinx would not check an unchanged page's links to a changed one.
mkdir -p "$folder"
work=$(mktemp -d "$folder/site.XXXXXX")
trap 'rm -rf "$work"' EXIT
"$python" -m sphinx --quiet --fail-on-warning --conf-dir "$(dirname "$0")" \
    --doctree-dir "$work/doctrees" "$tree" "$work/html" ||
    fail "the site was not built. Fix what is named above, and run this again"
rm -rf "$work"/html/{.buildinfo,objects.inv} "$folder/html"
find "$work/html" -name '*.map' -delete
mv "$work/html" "$folder"
echo "$folder/html/index.html"
