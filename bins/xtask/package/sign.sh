#!/bin/sh
# Writes SHA256SUMS for the release artifacts in a directory, and signs it with a minisign secret key.
#
#   sign.sh DIRECTORY KEY
set -eu
export LC_ALL=C

key=$(realpath -e "$2")
cd "$1"
for file in install.sh kontiki-*.cdx.json kontiki-*.tar.gz kontiki-*.oci.tar kontiki_*.deb kontiki-*.rpm; do
    [ ! -f "$file" ] || sha256sum "$file"
done >SHA256SUMS
# The default trusted comment contains the current time, which is not reproducible.
minisign -S -s "$key" -t "kontiki checksums" -m SHA256SUMS
echo "Signed artifacts in $PWD:"
cut -d ' ' -f 3 SHA256SUMS | xargs ls -sh
