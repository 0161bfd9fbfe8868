#!/bin/bash
# Cargo's RUSTC_WORKSPACE_WRAPPER for `make coverage`. Instruments the workspace's crates.
#
# Tests kill processes, so the counters are mapped from a file (%c) instead of being written on exit. Kontiki
# clears the environment of its child processes, so the file's name is linked in instead of being passed in
# LLVM_PROFILE_FILE.
set -e
case ${CARGO_CRATE_NAME:-} in '' | xtask | build_script_*) exec "$@" ;; esac
object=$(mktemp --suffix .o)
trap 'rm -f "$object"' EXIT
echo "const char kontiki_profile[] = \"$KONTIKI_COVERAGE/%m%c.profraw\";" | cc -c -x c -o "$object" -
"$@" -C instrument-coverage -C llvm-args=-runtime-counter-relocation \
	-C link-arg="$object" -C link-arg=-Wl,--defsym=__llvm_profile_filename=kontiki_profile
