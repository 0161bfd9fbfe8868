#!/bin/sh
# Type-checks the command, and the library with the feature `full`, for macOS: `macos.sh TARGET_DIRECTORY`.
# `setup.sh` installs the toolchain.
set -eu
target=$(realpath "$1")
toolchain=$target/peers/conda/rust-macos/bin
machine=$(uname -m)
cd "$(dirname "$0")/../.."

# Without the flags of .cargo/config.toml, features resolve as they do for `cargo install`.
export RUSTC="$toolchain/rustc" RUSTFLAGS=
# Nothing is linked, so no C code has to be compiled, and Apple's SDK is not needed.
export TARGET_CC=true TARGET_CXX=true TARGET_AR=true ROCKSDB_LIB_DIR=/usr/lib
export BINDGEN_EXTRA_CLANG_ARGS="--target=$machine-linux-gnu"
exec "$toolchain/cargo" check --locked --keep-going --package kontiki-cli --target aarch64-apple-darwin \
	--target-dir "$target/macos" --config 'profile.dev.package."*".opt-level=0'
