#!/bin/sh
# Builds the console's pages into OUTDIR. Files that would not change are not touched, so that Cargo embeds nothing anew.
set -eu
out=$(realpath -m "${1:?usage: build.sh OUTDIR}")
cd "$(dirname "$0")"

if ! cmp -s package-lock.json node_modules/.installed; then
    npm ci --ignore-scripts --no-audit --no-fund
    cp package-lock.json node_modules/.installed
fi
node_modules/.bin/tsc
node build.mjs "$out"
