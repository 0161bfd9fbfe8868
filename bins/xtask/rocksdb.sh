# Sourced by `make` and .ci/run before cargo.
#
# RocksDB takes longer to compile than all the rest. Where micromamba is installed, the same version comes ready made from conda-forge. It is kept
# outside the home directory because some of our processes run as another user. Root loads it, so a directory of somebody else is never used.
rocksdb=/opt/kontiki-rocksdb-11.8.1
is_ours() { [ -O "$rocksdb" ] && [ ! -L "$rocksdb" ]; }
# What an interrupted installation left.
if is_ours && [ ! -e "$rocksdb/lib/librocksdb.so" ]; then rm -rf "$rocksdb"; fi
if [ ! -e "$rocksdb" ] && command -v micromamba >/dev/null && mkdir -m 755 "$rocksdb"; then
	echo "installing RocksDB from conda-forge into $rocksdb" >&2
	micromamba create --quiet --yes --prefix "$rocksdb/env" --channel conda-forge rocksdb=11.8.1 >/dev/null &&
		ln -s env/lib "$rocksdb/lib" || rm -rf "$rocksdb"
fi
if is_ours && [ -e "$rocksdb/lib/librocksdb.so" ]; then
	export ROCKSDB_LIB_DIR="$rocksdb/lib"
	# Cargo adds this to the flags of .cargo/config.toml.
	export CARGO_BUILD_RUSTFLAGS="-Clink-arg=-Wl,-rpath,$rocksdb/lib"
	# Documentation tests are linked by rustdoc, which has flags of its own.
	export CARGO_BUILD_RUSTDOCFLAGS="$CARGO_BUILD_RUSTFLAGS"
fi
