#!/usr/bin/env bash
# Fails unless the binaries are self-contained: no rpath, and no shared libraries except glibc and libgcc.
#
#   check-linkage.sh GLIBC BINARY...     GLIBC is the newest version that they may require; if empty, nothing is checked
set -euo pipefail
export LC_ALL=C

[ -n "$1" ] || exit 0
for binary in "${@:2}"; do
    headers=$(objdump --private-headers "$binary")
    if grep -E '^ +(NEEDED|RPATH|RUNPATH) ' <<<"$headers" | grep -vE ' (lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux[^.]*)\.so' >&2; then
        echo "$binary is not self-contained" >&2
        exit 1
    fi
    required=$(grep -oP 'GLIBC_\K[0-9.]+' <<<"$headers" | sort -V | tail -n 1)
    if ! printf '%s\n' "$required" "$1" | sort -CV; then
        echo "$binary requires glibc $required, which is newer than $1" >&2
        exit 1
    fi
done
