#!/bin/sh
# Build a Debian base image with Python, without an image registry: `build-base-image.sh NAME`.
# Run it as root. It needs debootstrap, micromamba and buildah.
set -eu
base=$(mktemp -d)
trap 'rm -rf --one-file-system "$base"' EXIT
chmod 755 "$base"
debootstrap --variant=minbase --include=ca-certificates trixie "$base"
# Debian 13 has Python 3.13, which is too old.
python=/opt/dledger-python
micromamba create --yes --prefix "$base$python" --relocate-prefix "$python" --always-copy \
    --override-channels --channel conda-forge "python=$(cat "$(dirname "$0")/../.python-version")"
ln -s "$python/bin/python3" "$base/usr/local/bin/"
# This Python has its own list of certificate authorities. Use the image's list instead.
ln -sf /etc/ssl/certs/ca-certificates.crt "$base$python/ssl/cacert.pem"
# Trust this machine's own certificate authorities, which a package mirror may use.
if [ -d /usr/local/share/ca-certificates ]; then
    cp -rL /usr/local/share/ca-certificates "$base/usr/local/share/"
    chroot "$base" update-ca-certificates
fi
container=$(buildah from scratch)
buildah add "$container" "$base" /
buildah commit --rm "$container" "$1"
