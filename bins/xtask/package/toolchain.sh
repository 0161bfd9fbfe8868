#!/bin/sh
# Runs a command with C and C++ compilers that target an older glibc, so that its output runs on older
# distributions. The compilers are installed from conda-forge on first use.
#
#   toolchain.sh DIRECTORY GLIBC COMMAND...     an empty GLIBC selects the host's compilers
set -eu

dir=$1/glibc-$2 glibc=$2
shift 2
# A development shell sets these to link the prebuilt RocksDB dynamically; see ../rocksdb.sh.
unset ROCKSDB_LIB_DIR CARGO_BUILD_RUSTFLAGS
machine=$(uname -m)
# jemalloc aborts on a kernel whose pages are larger than it was built for. arm64 kernels use up to 64 KiB.
[ "$machine" != aarch64 ] || export JEMALLOC_SYS_WITH_LG_PAGE=16
[ -n "$glibc" ] || exec "$@"

case $machine in x86_64) platform=64 ;; *) platform=$machine ;; esac
tool=$dir/bin/$machine-conda-linux-gnu

if [ ! -e "$dir/complete" ]; then
    rm -rf "$dir"
    "$(dirname "$0")/../conda.sh" "$dir" "gxx_impl_linux-$platform=13" "sysroot_linux-$platform=$glibc"
    # Remove the rpath that conda's compiler adds to every binary.
    specs=$("$tool-gcc" -print-file-name=specs)
    [ ! -f "$specs" ] || sed -i "s|-rpath $dir/lib||g" "$specs"
    # Link libstdc++ statically, because RocksDB needs a newer version than old distributions have.
    mkdir "$dir/static"
    cp "$("$tool-g++" -print-file-name=libstdc++.a)" "$dir/static"
    printf '#!/bin/sh\nexec "%s" -L"%s" "$@"\n' "$tool-gcc" "$dir/static" >"$dir/linker"
    chmod +x "$dir/linker"
    touch "$dir/complete"
fi

linker=CARGO_TARGET_$(echo "$machine" | tr '[:lower:]' '[:upper:]')_UNKNOWN_LINUX_GNU_LINKER
exec env CC="$tool-gcc" CXX="$tool-g++" AR="$tool-ar" "$linker=$dir/linker" "$@"
