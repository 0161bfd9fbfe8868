#!/usr/bin/env bash
# Applies all patches to a copy of the tree, builds the simulations once, and requires them to detect each bug:
# `run.sh TARGET_DIRECTORY`.
set -euo pipefail
target=$(realpath -m "$1")
copy=$target/bugs/tree
cd "$(dirname "$0")/../.."

rm -rf "$copy"
git init --quiet "$copy"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -xm -C "$copy"
sed -E 's/BUG\(([a-z-]+)\)/std::env::var("KONTIKI_BUG").is_ok_and(|bug| bug == "\1")/g' tests/bugs/*.patch |
	git -C "$copy" apply

# The shared build directory supplies the compiled dependencies. Cargo hashes the workspace wrapper into the
# file names of our crates, so the patched ones do not replace those of other builds.
CARGO_BUILD_BUILD_DIR=$target RUSTC_WORKSPACE_WRAPPER=/usr/bin/env CARGO_INCREMENTAL=0 cargo build --locked \
	--manifest-path "$copy/Cargo.toml" --target-dir "$target/bugs" --profile quick --package simulation-tests --bins

sed -n 's/^Search: //p' tests/bugs/*.patch | PATH=$target/bugs/quick:$PATH xargs -L 1 -P "$(nproc)" timeout -v 1h
