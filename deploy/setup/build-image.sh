#!/usr/bin/env bash
# Builds the image of deploy/kubernetes/Containerfile from this tree, for the tests of real pods.
# Its base comes from the Debian mirror of this machine, so no registry is needed. Needs root.
#
#   build-image.sh FOLDER
#
# FOLDER gets `image.tar`, and keeps the base and the layers for the next build.
set -euo pipefail
export PATH="$PATH:/usr/sbin:/sbin"

readonly AUTHORITIES=/etc/ssl/certs/ca-certificates.crt

mkdir -p "$1"
folder=$(realpath "$1")
cd "$(dirname "$0")/../.."
exec 9>"$folder/lock"
flock 9
eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
export http_proxy https_proxy

# In a mount namespace, so that an interrupted build leaves no mount.
buildah() {
    unshare --mount buildah --root "$folder/layers" --runroot "$folder/run" --storage-driver overlay "$@"
}

if ! buildah inspect --type image localhost/base >/dev/null 2>&1; then
    unshare --mount mmdebstrap --quiet --variant=minbase --include=ca-certificates \
        bookworm "$folder/base.tar" "$(deploy/setup/debian-mirror.sh)"
    base=$(buildah from scratch)
    buildah add --quiet "$base" "$folder/base.tar" /
    # apt and pip trust in the image what they trust here.
    buildah copy --quiet "$base" "$AUTHORITIES" "$AUTHORITIES"
    buildah config --env "PIP_CERT=$AUTHORITIES" --env PATH=/usr/sbin:/usr/bin "$base"
    buildah commit --quiet --rm "$base" localhost/base
    rm "$folder/base.tar"
fi
# Each change of the sources leaves layers of 1 GB.
(($(buildah images --all --quiet | wc -l) < 30)) || buildah rmi --prune
name=$(sed -n 's/.*name: repl-csi, newName: \(.*\), newTag: \(.*\)}/\1:\2/p' deploy/kubernetes/kustomization.yaml)
buildah build --layers --isolation chroot --pull-never --build-arg BASE=localhost/base \
    --file deploy/kubernetes/Containerfile --tag "$name" .
rm -f "$folder/image.tar"
buildah push --quiet "$name" "docker-archive:$folder/image.tar:$name"
