#!/usr/bin/env bash
# Manages test machines that run Debian 13 with systemd as PID 1. Each has its own namespaces and its own
# overlay on a cached root file system. $MACHINES is the directory for a group of machines. Groups are
# isolated from each other and from the host's network.
#
#   machine.sh root [PACKAGE,...]    creates the cached root if it is missing, optionally with more packages, and prints its path
#   machine.sh up [SECONDS [PID]]    starts a group, which stops after SECONDS (1800) or when PID exits
#   machine.sh start NAME [ADDRESS]  boots a machine: 192.168.50.x is on the LAN, 192.168.60.x behind a masquerading router (x is 2 to 253)
#   machine.sh run NAME COMMAND...   runs a command on a machine, as root
#   machine.sh lan COMMAND...        runs a host command on the LAN, at 192.168.50.1; it stops with the group
#   machine.sh address NAME ADDRESS  changes the address of a running machine within its network
#   machine.sh cut NAME              cuts the power; `start` boots the same disk again. It is in memory, so no write is lost
#   machine.sh copy FROM TO          copies the disk of a machine to another, which may be new. Both must be off
#   machine.sh destroy NAME          cuts the power and deletes the disk
#   machine.sh down                  stops the group and deletes its directory
#
# Each machine mounts the host's files read-only at /host, and $MACHINES/shared at /shared. It has kubectl
# from $KONTIKI_PEERS and a user `operator` with sudo access. A registry on the LAN serves the image
# `tools:1`, with busybox, redis-server, redis-cli, socat and jq. With MACHINES_PACKAGES=PACKAGE,..., `up`
# uses a root file system with those extra packages. If they include PostgreSQL, so does the image.
# MACHINES_DISK_MB sets the disk size (default 4096). `start` waits up to MACHINES_BOOT_S seconds (default 60)
# for the machine's services. Machines share the host's kernel, so the clock, modules and sysctls outside
# net.* cannot be changed.
set -euo pipefail
self=$(realpath "$0")
# Keep the cache out of the target directory, where root-owned files would break `cargo clean`.
cache=${MACHINES_CACHE:-/var/cache/kontiki-machines}
packages=systemd-sysv,dbus,sudo,procps,kmod,nftables,iproute2,restic,iputils-ping,curl,ca-certificates,openssl,jq,busybox-static,socat,redis-tools
# Increment the suffix whenever the output of `bootstrap` changes.
root=$(realpath -m "$cache/root-2")
lan=192.168.50 private=192.168.60

fail() {
	echo "machine.sh: $*" >&2
	exit 1
}

# WHAT COMMAND...: waits a minute at most for the command to succeed.
await() {
	local what=$1 deadline=$((SECONDS + 60))
	shift
	until "$@"; do
		((SECONDS < deadline)) || fail "timed out waiting for $what"
		sleep 0.05
	done
}

cmd_root() {
	mkdir -p "$cache"
	[ $# = 0 ] || root+=-$(cksum <<<"$1" | cut -d' ' -f1)
	[ -d "$root" ] || flock "$root.lock" "$self" bootstrap "$root" "$packages${1:+,$1}" >&2
	echo "$root"
}

# DIRECTORY PACKAGES
cmd_bootstrap() {
	local root=$1 packages=$2
	[ ! -d "$root" ] || return 0
	local mirror proxy='' part=$root.part
	mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
	eval "$(apt-config shell proxy Acquire::http::Proxy)"
	rm -rf --one-file-system "$part"
	unshare --mount mmdebstrap --quiet --variant=apt --include="$packages" ${proxy:+--aptopt="Acquire::http::Proxy \"$proxy\""} \
		--dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt=force-unsafe-io \
		trixie "$part" ${mirror:+"deb $mirror trixie main"}
	chroot "$part" useradd --create-home --gid operator --shell /bin/bash operator
	echo 'operator ALL=(ALL) NOPASSWD: ALL' >"$part/etc/sudoers.d/operator"
	chroot "$part" systemctl --quiet mask getty.target console-getty.service apt-daily.timer apt-daily-upgrade.timer fstrim.timer
	echo "nameserver $lan.1" >"$part/etc/resolv.conf"
	mkdir -p "$part"/{host,shared,etc/rancher/k3s}
	# Nodes also read k3s's file, which leaves /etc/kontiki to the installation under test.
	echo "mirrors: {docker.io: {endpoint: ['http://$lan.1:5000']}}" >"$part/etc/rancher/k3s/registries.yaml"
	chroot "$part" bash -euo pipefail -c "$(declare -f write_registry); write_registry"
	mv "$part" "$root"
}

# Writes a static registry with one image, built from this root's binaries.
write_registry() {
	local repository=/srv/registry/v2/library/tools layer programs=(/usr/bin/{redis-cli,socat,jq})
	mkdir -p $repository/{blobs,manifests} /tmp/image/{bin,etc,tmp}
	cd /tmp/image
	cp /usr/bin/busybox "${programs[@]}" bin
	cp /usr/bin/redis-check-rdb bin/redis-server
	ldd "${programs[@]}" bin/redis-server | grep -o '/lib[^ ]*' | sort -u | xargs cp --parents --target-directory=.
	busybox --list | while read -r program; do [ -e "bin/$program" ] || ln -s busybox "bin/$program"; done
	if [ -d /usr/lib/postgresql ]; then
		ln -s /dev/null /etc/systemd/system/postgresql.service
		rm -r /var/lib/postgresql/* /etc/postgresql
		cp -a --parents /usr/{lib,share}/postgresql /usr/share/zoneinfo /etc/{passwd,group} .
		ldd /usr/lib/postgresql/*/bin/* | grep -oP '\s\K/lib\S*' | sort -u | xargs cp --parents --target-directory=.
		ln -s /usr/lib/postgresql/*/bin/* bin
	fi
	chmod 1777 tmp
	blob() {
		cat >/tmp/blob
		set -- "$1" "sha256:$(sha256sum </tmp/blob | cut -d' ' -f1)" "$(stat -c %s /tmp/blob)"
		mv /tmp/blob "$repository/blobs/$2"
		printf '{"mediaType":"application/vnd.oci.image.%s","digest":"%s","size":%s}' "$@"
	}
	layer=$(tar -c . | blob layer.v1.tar)
	jq --arg architecture "$(dpkg --print-architecture)" \
		'{$architecture, os: "linux", config: {Env: ["PATH=/bin"], Cmd: ["sleep", "inf"]}, rootfs: {type: "layers", diff_ids: [.digest]}}' <<<"$layer" |
		blob config.v1+json |
		jq --argjson layer "$layer" \
			'{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: ., layers: [$layer]}' >$repository/manifests/1
	echo '{}' >/srv/registry/v2/index.html
	rm -rf /tmp/image
}

# The mount points of the host's cgroup hierarchies: one for cgroup v2, several for v1.
hierarchies() { findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET | grep '^/sys/fs/cgroup' | sort -u; }

# CGROUP: creates the cgroup in every hierarchy.
create_cgroup() {
	local tree file
	for tree in $(hierarchies); do
		mkdir -p "$tree/$1"
		if [ -e "$tree/cgroup.controllers" ]; then
			for file in $(<"$tree/cgroup.controllers"); do echo "+$file" >"$tree/$1/../cgroup.subtree_control" || true; done
		elif [ -e "$tree/cpuset.cpus" ]; then
			for file in cpuset.cpus cpuset.mems; do cat "$tree/$file" >"$tree/$1/$file"; done
		fi
	done
}

# CGROUP: moves this shell into the cgroup. cgroup v2 allows processes only in leaves, so the shell joins
# systemd's init.scope if it exists.
join_cgroup() {
	local tree
	for tree in $(hierarchies); do
		if [ -d "$tree/$1/init.scope" ]; then tree=$tree/$1/init.scope; else tree=$tree/$1; fi
		echo 0 >"$tree/cgroup.procs"
	done
}

# CGROUP: removes the cgroup. Fails if it still contains processes.
remove_cgroup() {
	local tree
	for tree in $(hierarchies); do
		[ ! -d "$tree/$1" ] || find "$tree/$1" -depth -type d -delete 2>/dev/null || return
	done
}

# FILE: writes this shell's host PID. The host's /proc is still mounted.
record_pid() {
	local pid
	read -r pid _ </proc/self/stat
	echo "$pid" >"$1.part"
	mv "$1.part" "$1"
}

cmd_up() {
	cmd_root ${MACHINES_PACKAGES:+"$MACHINES_PACKAGES"} >/dev/null
	mkdir -p "$(dirname "$group")"
	mkdir "$group" || fail "end the group in $group with \`down\` first"
	mkdir -m 1777 "$group/shared"
	echo "$root" >"$group/root"
	setsid --fork "$self" supervise "${1:-1800}" "${2:-}" </dev/null >"$group/log" 2>&1
	await "the group (see $group/log)" test -e "$group/pid"
}

# SECONDS PID: runs the group in one PID namespace, so the kernel kills everything when its init process
# exits.
cmd_supervise() {
	create_cgroup "$cgroup"
	unshare --pid --net --mount --fork --kill-child "$self" network "$@" || true
	rm -f "$group/pid"
	await "the group's processes to end" remove_cgroup "$cgroup"
	rm -rf --one-file-system "$group"
}

cmd_network() {
	mkdir -p /run/netns
	mount -t tmpfs tmpfs /run/netns
	ip link set lo up
	# Set a fixed MAC address. By default, a bridge uses the lowest address of its ports, which changes as
	# machines are added or removed.
	ip link add lan up address 02:00:00:00:00:01 type bridge
	ip address add "$lan.1/24" dev lan
	sysctl -qw net.ipv4.ip_forward=0
	ip netns add router
	ip link add router up master lan type veth peer name wan netns router
	ip -n router -batch - <<-END
		address add $lan.254/24 dev wan
		link set wan up
		link add private up address 02:00:00:00:00:01 type bridge
		address add $private.1/24 dev private
	END
	ip netns exec router sysctl -qw net.ipv4.ip_forward=1
	ip netns exec router nft -f - <<-END
		table ip router {
			chain postrouting { type nat hook postrouting priority srcnat; oifname wan masquerade; }
			chain forward { type filter hook forward priority filter; iifname wan ct state new drop; }
		}
	END
	root=$(<"$group/root")
	"$root/usr/bin/busybox" httpd -p 5000 -h "$root/srv/registry"
	record_pid "$group/pid"
	while ((SECONDS < $1)) && [ -d "/proc/$2" ]; do sleep 1; done
}

cmd_down() {
	[ -e "$group/root" ] || return 0
	if [ -e "$group/pid" ]; then kill -KILL "$(<"$group/pid")"; fi
	await "the group to end" test ! -e "$group"
}

cmd_lan() {
	[ -e "$group/pid" ] || fail "no group is up in $group"
	exec nsenter --target "$(<"$group/pid")" --pid --net --mount --wd="$PWD" "$@"
}

cmd_start() {
	local name=$1 disk=$group/$1
	[ ! -e "$disk/pid" ] || fail "$name is running"
	mkdir -p "$disk"/{files,root}
	if [ $# -gt 1 ]; then echo "$2" >"$disk/address"; fi
	[ -e "$disk/address" ] || fail "a new machine needs an address"
	"$self" lan setsid --fork "$self" power "$name" </dev/null >"$disk/log" 2>&1
	await "$name to boot (see $disk/log)" test -e "$disk/pid"
	await "systemd on $name (see $disk/log)" test -S "/proc/$(<"$disk/pid")/root/run/systemd/private"
	"$self" run "$name" timeout "${MACHINES_BOOT_S:-60}" systemctl is-system-running --wait >/dev/null || "$self" run "$name" systemctl --failed >&2
}

# NAME: gives the machine its own file system. Otherwise, a node would evict its pods when the host's disk
# fills up.
cmd_disk() {
	mountpoint -q "$group/$1/files" || mount --mkdir -t tmpfs -o "size=${MACHINES_DISK_MB:-4096}M,mode=755" tmpfs "$group/$1/files"
}

# NAME: connects a machine, runs it, and cleans up after it.
cmd_power() {
	local name=$1 disk=$group/$1 address switch=(ip) bridge=lan
	address=$(<"$disk/address")
	if [ "${address%.*}" = $private ]; then switch=(ip -n router) bridge=private; fi
	ip netns add "$name"
	"${switch[@]}" link add "$name" up master $bridge type veth \
		peer name eth0 address "$(printf '02:00:00:00:00:%02x' "${address##*.}")" netns "$name"
	ip -n "$name" -batch - <<-END
		link set lo up
		link set eth0 up
		address add $address/24 dev eth0
		route add default via ${address%.*}.1
	END
	cmd_disk "$name"
	mkdir -p "$disk"/files/{upper,work}
	create_cgroup "$cgroup/$name"
	(
		join_cgroup "$cgroup/$name"
		exec nsenter --net="/run/netns/$name" unshare --pid --mount --uts --ipc --cgroup --fork "$self" boot "$name"
	) || true
	"${switch[@]}" link delete "$name" || true
	ip netns delete "$name"
	await "the processes of $name to end" remove_cgroup "$cgroup/$name"
	rm -f "$disk/pid"
}

# NAME: runs as the machine's PID 1 until systemd takes over.
cmd_boot() {
	local name=$1 disk=$group/$1 root directory device tree type options
	root=$(<"$group/root")
	mount -t overlay overlay -o "lowerdir=$root,upperdir=$disk/files/upper,workdir=$disk/files/work" "$disk/root"
	cd "$disk/root"
	if [ ! -d "$disk/files/lib" ]; then
		cp -a "$root/var/lib" "$disk/files/lib"
		echo "$name" >etc/hostname
		printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$name" >etc/hosts
		touch usr/local/bin/kubectl
		ln -s /dev/null etc/systemd/system/systemd-sysctl.service
	fi
	# A container's overlayfs upper directory cannot itself be on overlayfs.
	mount --bind "$disk/files/lib" var/lib
	mount --bind "$group/shared" shared
	[ -z "${KONTIKI_PEERS:-}" ] || mount --bind -o ro "$KONTIKI_PEERS/kubectl" usr/local/bin/kubectl
	mount --rbind -o ro / host
	for directory in /sys /proc /dev /run/netns /run "$disk/root" "$group"/*/files; do
		while umount --lazy "host$directory" 2>/dev/null; do :; done
	done
	# Binaries built by `make` load RocksDB from these directories.
	for directory in /opt/kontiki-rocksdb-*; do
		[ ! -d "$directory" ] || mount --mkdir --bind -o ro "$directory" ".$directory"
	done
	[ -z "${KONTIKI_COVERAGE:-}" ] || mount --mkdir --bind "$KONTIKI_COVERAGE" ".$KONTIKI_COVERAGE"
	mount -t proc proc proc
	mount --bind -o ro proc/sys proc/sys
	mount --bind proc/sys/net proc/sys/net
	mount -o remount,bind,rw proc/sys/net
	mount -t sysfs -o ro sysfs sys
	mount -t tmpfs -o mode=755 tmpfs dev
	for device in null zero full random urandom tty; do cp -a /dev/$device dev; done
	mount --mkdir -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
	ln -s pts/ptmx dev/ptmx
	[ -e /sys/fs/cgroup/cgroup.controllers ] || mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
	for tree in $(hierarchies); do
		read -r type options < <(findmnt --first-only --raw --noheadings --output FSTYPE,FS-OPTIONS "$tree")
		mount --mkdir -t "$type" -o "$options" cgroup ".$tree"
	done
	hostname "$name"
	record_pid "$disk/pid"
	pivot_root . .
	umount --lazy .
	cd /
	mount --make-rshared /
	# Without the last argument systemd refuses a host with cgroup v1.
	exec env -i container=kontiki-tests setpriv --bounding-set=-sys_time,-sys_module /sbin/init SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1
}

cmd_run() {
	local name=$1
	shift
	[ -e "$group/$name/pid" ] || fail "$name is not running"
	join_cgroup "$cgroup/$name"
	exec nsenter --target "$(<"$group/$name/pid")" --pid --net --mount --uts --ipc --cgroup \
		env -i HOME=/root LANG=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin setpriv --bounding-set=-sys_time,-sys_module "$@"
}

cmd_address() {
	"$self" run "$1" ip -batch - <<-END
		address flush dev eth0 scope global
		address add $2/24 dev eth0
		route replace default via ${2%.*}.1
	END
	echo "$2" >"$group/$1/address"
}

cmd_cut() {
	[ -e "$group/$1/pid" ] || return 0
	# Take the link down first. The kernel closes the sockets of killed processes, whereas a real power loss is
	# silent.
	"$self" run "$1" ip link set eth0 down || true
	kill -KILL "$(<"$group/$1/pid")"
	await "$1 to stop" test ! -e "$group/$1/pid"
}

cmd_copy() {
	[ ! -e "$group/$1/pid" ] && [ ! -e "$group/$2/pid" ] || fail "$1 or $2 is running"
	"$self" lan "$self" disk "$2"
	"$self" lan rm -rf "$group/$2"/files/{upper,work,lib}
	"$self" lan cp -a "$group/$1"/files/{upper,lib} "$group/$2/files"
}

cmd_destroy() {
	cmd_cut "$1"
	"$self" lan umount --lazy "$group/$1/files"
	rm -rf --one-file-system "${group:?}/${1:?}"
}

declare -F "cmd_${1:-}" >/dev/null || fail "usage:"$'\n'"$(sed -n 's/^#   /  /p' "$self")"
if [ "$1" != root ] && [ "$1" != bootstrap ]; then
	group=$(realpath -m "${MACHINES:?name the directory of the group}")
	export MACHINES=$group
	cgroup=machines-$(cksum <<<"$group" | cut -d' ' -f1)
fi
"cmd_$1" "${@:2}"
