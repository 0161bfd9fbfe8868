#!/bin/sh
# Writes the shell completions of the binaries in BUILD to BUILD/completions. This runs the binaries, so it
# belongs to the build, which has no signing key.
#
#   completions.sh BUILD
set -eu

mkdir -p "$1/completions"
for binary in kontiki kontiki-store; do
    for shell in bash zsh fish; do
        "$1/$binary" completion $shell >"$1/completions/$binary.$shell"
    done
done
