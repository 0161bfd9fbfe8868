#!/usr/bin/env bash
# Cross-compiles `kontiki` for arm64, and runs a cluster with examples/hello.yaml in QEMU:
# `arm64.sh TARGET_DIRECTORY`. `make nightly PART=arm64` installs the tools and runs it.
#
# vm.sh cannot provide this machine, because it runs the guest's programs on the host to create its disk.
set -euo pipefail
repository=$(realpath "$(dirname "$0")/../../..")
target=$(realpath "$1")
rust=$target/peers/rust-src/bin debian=$target/peers/arm64 work=$target/arm64

# Cargo runs outside the repository, so that .cargo/config.toml does not apply. RocksDB may need a newer libc
# than the cross compiler has. jemalloc gets the page size of `make dist`. GNU ld would take minutes.
cd /
RUSTC=$rust/rustc RUSTC_BOOTSTRAP=1 CARGO_PROFILE_RELEASE_OPT_LEVEL=0 EXTRA_CFLAGS=-g0 JEMALLOC_SYS_WITH_LG_PAGE=16 \
	ROCKSDB_LIB_DIR=$debian/usr/lib/aarch64-linux-gnu CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	"$rust/cargo" rustc -Zbuild-std --locked --release --target aarch64-unknown-linux-gnu \
	--manifest-path "$repository/Cargo.toml" --target-dir "$work" --package kontiki-cli --bin kontiki \
	-- -Clink-arg=-fuse-ld=lld "-Clink-arg=-B$("$rust/rustc" --print target-libdir)/../bin/gcc-ld" -Clink-arg=-Wl,--allow-shlib-undefined

cd "$work"
rm -rf root
trap 'rm -rf root initrd' EXIT
cp -al "$debian" root
depmod --basedir root "$(ls root/lib/modules)"
ln aarch64-unknown-linux-gnu/release/kontiki root/usr/bin/
cp "$repository/examples/hello.yaml" root/
# Debian has RocksDB 9, in which this function has one more parameter than in version 11: the unused `in_range`.
aarch64-linux-gnu-gcc -shared -fPIC -D_GNU_SOURCE -include dlfcn.h -o root/rocksdb-9.so -xc - <<'END'
void *rocksdb_slicetransform_create(void *state, void *destructor, void *transform, void *in_domain, void *name) {
	void *(*create)(void *, void *, void *, void *, void *, void *) = dlsym(RTLD_NEXT, __func__);
	return create(state, destructor, transform, in_domain, 0, name);
}
END
install /dev/stdin root/init <<'END'
#!/bin/busybox sh
set -ex
# The runtime calls pivot_root, which fails if the root is the initial mount.
if [ ! -e /bin/sh ]; then
	/bin/busybox --install -s /bin
	mount --bind / /root && cd /root && mount --move . / && exec chroot . /init
fi
export PATH=/usr/sbin:/usr/bin KUBECONFIG=/cluster/kubeconfig
trap '[ $? = 0 ] || find /cluster -name "*log" ! -name audit.log -type f -exec tail -n 40 {} + || true; poweroff -f' EXIT
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t devtmpfs devtmpfs /dev
hostname arm64
ip link set lo up

kontiki image build-hello hello.tar
LD_PRELOAD=/rocksdb-9.so kontiki up --data-dir /cluster --image hello.tar
kubectl get nodes --selector kubernetes.io/arch=arm64 --output wide | grep -w Ready
sed 's/^      containers:/      securityContext: {seccompProfile: {type: RuntimeDefault}}\n&/' hello.yaml | kubectl apply --filename -
kubectl --namespace hello rollout status deployment/hello --timeout 120s
kubectl --namespace hello exec deployment/hello -- sh -exc '
	grep "^Seccomp:.2" /proc/1/status
	grep -m 1 "^KernelPageSize: *16 kB" /proc/self/smaps
	for _ in 1 2 3 4 5; do timeout 10 wget -qO- http://hello && break; sleep 1; done | grep "Hello from Kontiki"'
kubectl --namespace hello logs deployment/hello | grep listening
kontiki down --data-dir /cluster
echo PASSED
END
(cd root && find . | cpio --quiet --create --format newc --owner 0:0) >initrd

# With -icount, the guest's clock counts instructions, so that a slow host causes no timeouts in the guest.
timeout 3600 qemu-system-aarch64 -nodefaults -display none -no-reboot -serial stdio -machine virt -cpu neoverse-n1 -m 4096 \
	-icount shift=0,sleep=off -kernel root/boot/vmlinuz-* -initrd initrd -append 'loglevel=5 print-fatal-signals=1 panic=-1 mitigations=off' </dev/null | tee console
grep -q ^PASSED console
