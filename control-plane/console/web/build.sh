#!/bin/sh
# Builds the console into OUTDIR. Unchanged files are not rewritten, so that Cargo does not rebuild.
set -eu
out=$(realpath -m "${1:?usage: build.sh OUTDIR}")
cd "$(dirname "$0")"

if ! cmp -s package-lock.json node_modules/.installed; then
    npm ci --ignore-scripts --no-audit --no-fund
    cp package-lock.json node_modules/.installed
fi
node_modules/.bin/tsc
node build.mjs "$out"
