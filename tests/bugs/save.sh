#!/usr/bin/env bash
# Moves the unstaged changes of Rust files into a patch, and keeps its header: `save.sh PATCH`.
set -euo pipefail
header=$(sed '/^--- /,$d' "$1")
hunks=$(git diff-files -U1 -- '*.rs' | grep -vE '^(diff|index) ' | sed -E 's/^(@@ [^@]* @@).*/\1/')
printf '%s\n' "$header" "$hunks" >"$1"
git apply --reverse "$1"
