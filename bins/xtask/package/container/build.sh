#!/bin/sh
# Builds the container image from a release archive.
#
#   [ENGINE=docker] build.sh ARCHIVE [BUILD_FLAG...]
set -eu

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
cp -p "$(dirname "$0")"/* "$context"
mkdir -m 755 "$context/release"
tar -xpf "$1" -C "$context/release" --strip-components=1 --exclude='*kontiki-store*' --exclude=book
shift
"${ENGINE:-podman}" build "$@" "$context"
