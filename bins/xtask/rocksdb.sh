# Makes cargo link the prebuilt RocksDB that setup.sh installs: `. bins/xtask/rocksdb.sh`. Without it, cargo
# compiles RocksDB.
#
# The binaries load the library as root and as service users, so it is in a directory that everyone can read
# and only root can change.
rocksdb=/opt/kontiki-rocksdb-11.8.1
if [ -e "$rocksdb/lib/librocksdb.so" ] && [ "$(stat -c %u:%a "$rocksdb")" = 0:755 ]; then
	export ROCKSDB_LIB_DIR="$rocksdb/lib"
	# Cargo adds this to the flags of .cargo/config.toml.
	export CARGO_BUILD_RUSTFLAGS="-Clink-arg=-Wl,-rpath,$rocksdb/lib"
	# Documentation tests are linked by rustdoc, which has flags of its own.
	export CARGO_BUILD_RUSTDOCFLAGS="$CARGO_BUILD_RUSTFLAGS"
fi
