#!/usr/bin/env bash
# Manages test VMs, which run the root file system from machine.sh on Debian's kernel and therefore support
# cgroup v2, AppArmor, SCTP and WireGuard. QEMU emulation needs no KVM but is about ten times slower. The VMs
# join the LAN of the group in $MACHINES and stop when the group stops.
#
#   vm.sh image                 creates the cached disk image if it is missing, and prints its path
#   vm.sh start NAME [ADDRESS]  boots a machine at 192.168.50.x
#   vm.sh run NAME COMMAND...   runs a command on it, as root
#   vm.sh cut NAME              cuts the power: what is only in its page cache is lost. `start` boots the same disk again
#
# The host's files are mounted read-only at /host. That mount is slow, so copy frequently used files.
set -euo pipefail
self=$(realpath "$0")
machine=$(dirname "$self")/machine.sh
# This root file system also provides QEMU and ssh, so the host needs neither.
root=$("$machine" root linux-image-amd64,tiny-initramfs,udev,netbase,apparmor,wireguard-tools,e2fsprogs,python3,dropbear-bin,qemu-system-x86,qemu-utils)
image=$root.image

fail() {
	echo "vm.sh: $*" >&2
	exit 1
}

# PROGRAM ARGUMENT...: runs a binary from the cached root on the host's files.
from_root() {
	local libraries=$root/usr/lib/x86_64-linux-gnu
	QEMU_MODULE_DIR=$libraries/qemu exec "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$root/usr/bin/$1" "${@:2}"
}

cmd_image() {
	[ -e "$image" ] || flock "$root.lock" unshare --mount "$self" make-image >&2
	echo "$image"
}

cmd_make-image() {
	[ ! -e "$image" ] || return 0
	mkdir -p "$root/root/.ssh" "$root/etc/dropbear"
	mount --bind /dev "$root/dev"
	chroot "$root" bash -euo pipefail <<-'END'
		rm -f /etc/dropbear/* /root/.ssh/*
		dropbearkey -t ed25519 -f /etc/dropbear/dropbear_ed25519_host_key >/dev/null
		dropbearkey -t ed25519 -f /root/.ssh/key | grep ^ssh- >/root/.ssh/authorized_keys
		mktirfs -o /boot/initrd -m no -M no --include-modules=virtio_pci,virtio_blk,ext4,crc32c_generic "$(ls /lib/modules)"
		systemctl --quiet mask serial-getty@ttyS0.service systemd-hwdb-update.service ldconfig.service e2scrub_reap.service
	END
	umount "$root/dev"
	# The kernel's command line sets $address.
	cat >"$root/etc/systemd/system/test-access.service" <<-'END'
		[Unit]
		Before=network-online.target
		[Service]
		PassEnvironment=address
		ExecStartPre=modprobe -a virtio_net 9pnet_virtio 9p
		ExecStartPre=ip address add ${address}/24 dev eth0
		ExecStartPre=ip link set eth0 up
		ExecStartPre=ip route add default via 192.168.50.1
		ExecStartPre=mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
		ExecStart=dropbear -F -s
		TasksMax=infinity
		TimeoutStartSec=600
	END
	ln -sf ../test-access.service "$root/etc/systemd/system/multi-user.target.wants/"
	printf '127.0.0.1 localhost\n' >"$root/etc/hosts"
	rm -f "$root/etc/hostname" "$image.part"
	mke2fs -q -t ext4 -d "$root" "$image.part" 12G
	mv "$image.part" "$image"
}

cmd_start() {
	local name=$1 disk=${MACHINES:?}/$1 deadline=$((SECONDS + 900))
	mkdir -p "$disk"
	if [ $# -gt 1 ]; then echo "$2" >"$disk/address"; fi
	[ -e "$disk/disk" ] || (from_root qemu-img create -q -f qcow2 -F raw -b "$(cmd_image)" "$disk/disk")
	"$machine" lan setsid --fork "$self" power "$name" </dev/null >"$disk/log" 2>&1
	until "$machine" lan timeout 1 bash -c ": </dev/tcp/$(<"$disk/address")/22" 2>/dev/null; do
		((SECONDS < deadline)) && [ ! -s "$disk/log" ] || fail "$name did not boot: $(tail "$disk/log" "$disk/console")"
		sleep 1
	done
}

cmd_power() {
	local name=$1 disk=$MACHINES/$1 address
	address=$(<"$disk/address")
	ip link show "$name" >/dev/null 2>&1 || ip tuntap add "$name" mode tap
	ip link set "$name" up master lan
	from_root qemu-system-x86_64 -L "$root/usr/share/qemu" -L "$root/usr/share/seabios" -nodefaults -display none -no-reboot \
		-machine q35 -accel tcg -cpu qemu64 -smp "${VM_CPUS:-2}" -m 3072 -pidfile "$disk/qemu" -serial "file:$disk/console" \
		-kernel "$root/vmlinuz" -initrd "$root/boot/initrd" \
		-append "root=/dev/vda rw console=ttyS0 quiet panic=-1 mitigations=off net.ifnames=0 systemd.hostname=$name address=$address" \
		-drive "file=$disk/disk,if=virtio" -device virtio-rng-pci \
		-netdev "tap,id=lan,ifname=$name,script=no,downscript=no" \
		-device "virtio-net-pci,netdev=lan,romfile=,mac=$(printf '02:00:00:00:00:%02x' "${address##*.}")" \
		-virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap
}

cmd_run() {
	exec "$machine" lan "$self" ssh "$(<"${MACHINES:?}/$1/address")" "export PATH=/usr/local/bin:/usr/sbin:/usr/bin; $(printf '%q ' "${@:2}")"
}

cmd_ssh() { from_root dbclient -q -y -y -i "$root/root/.ssh/key" "root@$1" "$2" 2> >(sed -u "/skipping hostkey check/,+1d" >&2); }

cmd_cut() {
	# The PID is relative to the group's PID namespace.
	"$machine" lan bash -c 'kill -KILL $0; while kill -0 $0 2>/dev/null; do sleep 0.1; done' "$(<"${MACHINES:?}/$1/qemu")"
}

declare -F "cmd_${1:-}" >/dev/null || fail "usage:"$'\n'"$(sed -n 's/^#   /  /p' "$self")"
"cmd_$1" "${@:2}"
