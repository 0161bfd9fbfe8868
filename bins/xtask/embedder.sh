#!/usr/bin/env bash
# Builds and runs tests/embedder as a user would: `embedder.sh TARGET_DIRECTORY`.
#
# The crate is built against the output of `cargo package` and the newest compatible dependencies, without our
# lock file, profiles or Cargo configuration.
set -euo pipefail
root=$(realpath "$(dirname "$0")/../..")
target=$(realpath -m "$1/embedder")
staging=$target/package/unpacked
sources=$target/sources

cd "$root"
rm -rf "$target/package"
cargo package --quiet --package 'kontiki*' --no-verify --allow-dirty --exclude-lockfile --target-dir "$target"
mkdir -p "$staging/embedder" "$sources"
for archive in "$target"/package/*.crate; do
	name=$(basename "$archive")
	directory=$staging/${name%%-[0-9]*}
	mkdir "$directory"
	tar -xzf "$archive" -C "$directory" --strip-components=1 --exclude=.cargo_vcs_info.json
	# Use path dependencies, because this version of our crates is not published.
	sed -i -E 's|^package = "(kontiki-.*)"$|&\npath = "../\1"|' "$directory/Cargo.toml"
done
cp -r tests/embedder/src "$staging/embedder/"
install -D -m 644 tests/harness/src/check/linear.rs "$staging/harness/src/check/linear.rs"
sed 's|"../../control-plane"|"../kontiki"|' tests/embedder/Cargo.toml >"$staging/embedder/Cargo.toml"

# Cargo detects changes by modification time, which is constant in packages. Copy only the changed files, with
# the current time.
cd "$staging"
find . -type f -print0 | while IFS= read -r -d '' file; do
	cmp -s "$file" "$sources/$file" || install -D -m 644 "$file" "$sources/$file"
done
# This also deletes the lock file of the previous run.
cd "$sources"
find . -type f -print0 | while IFS= read -r -d '' file; do
	[ -e "$staging/$file" ] || rm "$file"
done

# Cargo reads .cargo/config.toml from the working directory and its parents.
cd /
unset EXTRA_CFLAGS RUSTFLAGS CARGO_BUILD_RUSTFLAGS CARGO_ENCODED_RUSTFLAGS
exec cargo run --manifest-path "$sources/embedder/Cargo.toml" --target-dir "$target"
