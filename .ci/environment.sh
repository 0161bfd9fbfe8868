# The environment for .ci/run. To share its build output in a shell, run `. .ci/environment.sh`.

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-${HOME:-/root}/.cache/kontiki/target}"
# `make` and bins/xtask/console.sh build the console into this directory.
export KONTIKI_CONSOLE_FILES="$CARGO_TARGET_DIR/console"
mkdir -p "$KONTIKI_CONSOLE_FILES"

repository=$(dirname "${BASH_SOURCE[0]}")/..
# Without the prebuilt RocksDB, cargo would compile it.
make --silent -C "$repository" deps
. "$repository/bins/xtask/rocksdb.sh"
