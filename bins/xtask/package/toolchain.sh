#!/bin/sh
# Runs a command with C and C++ compilers that link against an old C library, so that what it builds runs on distributions older than this
# machine's. They come from conda-forge, once.
#
#   toolchain.sh DIRECTORY GLIBC COMMAND...     an empty GLIBC leaves this machine's compilers
set -eu

dir=$1/glibc-$2 glibc=$2
shift 2
[ -n "$glibc" ] || exec "$@"

machine=$(uname -m)
case $machine in x86_64) platform=64 ;; *) platform=$machine ;; esac
tool=$dir/bin/$machine-conda-linux-gnu

if [ ! -e "$dir/complete" ]; then
    rm -rf "$dir"
    "$(dirname "$0")/../conda.sh" "$dir" "gxx_impl_linux-$platform=13" "sysroot_linux-$platform=$glibc"
    # Conda's compiler makes every binary search this directory for libraries when it starts.
    specs=$("$tool-gcc" -print-file-name=specs)
    [ ! -f "$specs" ] || sed -i "s|-rpath $dir/lib||g" "$specs"
    # The C++ library of an old distribution is too old for RocksDB. The linker finds this directory first, and takes the static one.
    mkdir "$dir/static"
    cp "$("$tool-g++" -print-file-name=libstdc++.a)" "$dir/static"
    printf '#!/bin/sh\nexec "%s" -L"%s" "$@"\n' "$tool-gcc" "$dir/static" >"$dir/linker"
    chmod +x "$dir/linker"
    touch "$dir/complete"
fi

linker=CARGO_TARGET_$(echo "$machine" | tr '[:lower:]' '[:upper:]')_UNKNOWN_LINUX_GNU_LINKER
exec env CC="$tool-gcc" CXX="$tool-g++" AR="$tool-ar" "$linker=$dir/linker" "$@"
