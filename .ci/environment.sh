# For .ci/run, and for a shell that shares its build output: `. .ci/environment.sh`.

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-${HOME:-/root}/.cache/kontiki/target}"
mkdir -p "$CARGO_TARGET_DIR"

. "$(dirname "${BASH_SOURCE[0]}")/../bins/xtask/rocksdb.sh"
