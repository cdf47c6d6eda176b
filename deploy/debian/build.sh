#!/usr/bin/env bash
# Builds the Debian package for this machine's release and processor, and prints its path.
#
#   build.sh FOLDER
#
# REVISION (default 1) is the Debian revision. Raise it to replace a package of the same version.
# DEBFULLNAME and DEBEMAIL name the maintainer. By default they are git's user, or else this account.
# REPL_COMPILE=no leaves out the C modules. pip fetches the Python libraries, and follows its
# usual variables, such as PIP_CONSTRAINT and PIP_FIND_LINKS.
set -euo pipefail
# The package is for the system's Python, whatever else is on the caller's PATH.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
unset PYTHONPATH PYTHONHOME VIRTUAL_ENV
umask 022

say() { printf 'deb: %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

(($# == 1)) || fail "usage: $0 FOLDER"
folder=$(realpath -m "$1")
cd "$(dirname "$0")/../.."

revision=${REVISION:-1}
[[ $revision =~ ^[0-9][0-9A-Za-z.~]*$ ]] || fail "REVISION=$revision: it must be like 2 or 1.1"
if ! command -v dpkg-checkbuilddeps >/dev/null || ! dpkg-checkbuilddeps deploy/debian/control; then
    fail "this needs Debian 12 or later, and:  apt install build-essential debhelper python3-dev python3-venv libuv1 libxxhash-dev"
fi
# Now, because the package's copyright file is only made after the compilation.
python3 -B deploy/debian/licences.py --check

# shellcheck disable=SC1091
release=$(. /etc/os-release && echo "${ID/debian/deb}${VERSION_ID:-$VERSION_CODENAME}")
version=$(python3 -B -c 'import repl; print(repl.__version__)')-$revision+$release

name=${DEBFULLNAME:-$(git config user.name 2>/dev/null || id -un)}
address=${DEBEMAIL:-$(git config user.email 2>/dev/null || echo "$(id -un)@$(uname -n)")}
# DEBEMAIL may have the name too.
[[ $address == *'>' ]] && maintainer=$address || maintainer="$name <$address>"
[[ $maintainer =~ ^[^\<\>[:cntrl:]]+\ \<[^\<\>[:space:]]+@[^\<\>[:space:]]+\>$ ]] ||
    fail "the maintainer would be '$maintainer'. Set DEBFULLNAME to a name, and DEBEMAIL to an address"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/repl" "$folder"
# The manual links to CONTRIBUTING.md and into bench/ and tests/, and its site checks each link.
tar --create --exclude=__pycache__ --exclude='*.so' \
    CHANGELOG.md LICENSE README.md pyproject.toml setup.py deploy docs nbdserver repl \
    CONTRIBUTING.md bench tests |
    tar --extract --no-same-owner --directory "$work/repl"
cd "$work/repl"
cp -r deploy/debian debian
{ head -n 1 deploy/debian/control; echo "Maintainer: $maintainer"; tail -n +2 deploy/debian/control; } >debian/control
cat >debian/changelog <<CHANGELOG
repl ($version) unstable; urgency=medium

  * Built from the source tree. changelog.gz lists the changes.

 -- $maintainer  $(date -R ${SOURCE_DATE_EPOCH:+--date "@$SOURCE_DATE_EPOCH"})
CHANGELOG

say "building repl $version; this takes a few minutes"
log=$folder/repl_$version.log
if ! dpkg-buildpackage --build=binary --no-sign >"$log" 2>&1; then
    tail -n 40 "$log" >&2
    fail "the build has failed; its log is $log"
fi
package=$(basename "$work"/repl_*.deb)
mv "$work/$package" "$folder"
rm "$log"
echo "$folder/$package"
