#!/usr/bin/env bash
# Builds the previous release from this repository's history as TARGET/previous/kontiki, unless it is there.
#
#   tests/e2e/release/previous.sh TARGET
set -euo pipefail
# Version 0.1.0.
commit=338073a6
repository=$(realpath "$(dirname "$0")/../../..") directory=$(realpath -m "${1:?name the target directory}")/previous
if [ ! -x "$directory/kontiki-$commit" ]; then
	rm -rf "$directory"
	mkdir -p "$directory/source"
	git -C "$repository" archive $commit | tar -x -C "$directory/source"
	(
		cd "$directory/source"
		. bins/xtask/rocksdb.sh
		CARGO_TARGET_DIR=$PWD/target cargo build --locked --profile quick --package kontiki-cli --bin kontiki
	)
	mv "$directory/source/target/quick/kontiki" "$directory/kontiki-$commit"
	rm -rf "$directory/source"
fi
ln -sf "kontiki-$commit" "$directory/kontiki"
