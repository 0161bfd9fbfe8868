#!/usr/bin/env bash
# `side.sh LAYOUT COMMAND...` starts one of the clusters at the end of this file, and runs COMMAND alongside it.
# Everything runs in new namespaces, on tmpfs and in one cgroup, and is removed when the command exits. Logs
# are written to $LOGS.
set -euo pipefail
trees=$(findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS | grep '^/sys/fs/cgroup' | sort -u)

if [ $$ != 1 ]; then
	groups=()
	# shellcheck disable=SC2317 # The trap calls it.
	clean_up() {
		[ -z "$(jobs -pr)" ] || kill -KILL $! || true
		for group in "${groups[@]}"; do
			for _ in $(seq 300); do find "$group" -depth -type d -delete 2>/dev/null && break || sleep 0.1; done
			[ ! -e "$group" ] || { echo "cannot remove $group" >&2 && failed=1; }
		done
		[ -z "${failed:-}" ] || exit 1
	}
	trap clean_up EXIT
	# A second signal must not interrupt the cleanup.
	trap 'trap "" INT TERM HUP; exit 1' INT TERM HUP
	while read -r tree _ options; do
		# With cgroup v1 the caller's limits continue to apply. With v2 a cgroup that has processes cannot delegate
		# controllers.
		parent=$tree$(sed -n "s/^[0-9]*:${options#rw,}://p" /proc/self/cgroup)
		[ -d "$parent" ] || parent=$tree
		[ "$tree" != /sys/fs/cgroup ] || sed 's/[^ ]*/+&/g' "$tree/cgroup.controllers" >"$tree/cgroup.subtree_control"
		mkdir "$parent/parity-$$"
		groups+=("$parent/parity-$$")
		for file in cpuset.cpus cpuset.mems; do [ ! -e "$parent/$file" ] || cat "$parent/$file" >"${groups[-1]}/$file"; done
	done <<<"$trees"
	# Only PID 1 joins the cgroups, because it could not move `unshare` out of them again.
	join='for group in $0; do echo 0 >"$group/cgroup.procs"; done; exec unshare --cgroup "$@"'
	unshare --pid --net --mount --uts --ipc --fork --kill-child --mount-proc sh -ec "$join" "${groups[*]}" "$0" "$@" &
	wait $!
	exit
fi

layout=$1
shift
umask 022
# These mounts stand in for the disk. Their size distinguishes them from tmpfs volumes.
for directory in /run /var/lib /var/log; do mount -t tmpfs -o mode=755,size=8g tmpfs $directory; done
umount --lazy /sys
mount -t sysfs sysfs /sys
grep -q '^/sys/fs/cgroup ' <<<"$trees" || mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
while read -r tree type options; do mount --mkdir -t "$type" -o "$options" cgroup "$tree"; done <<<"$trees"
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
	mkdir /sys/fs/cgroup/system
	echo 0 >/sys/fs/cgroup/system/cgroup.procs
	sed 's/[^ ]*/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi

mount --mkdir -t tmpfs -o mode=755 tmpfs /run/dev
cp -a /dev/{null,zero,full,random,urandom,tty,kmsg,fd,stdin,stdout,stderr} /run/dev
mount --move /run/dev /dev
mount --mkdir -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts /dev/pts
mount --mkdir -t tmpfs tmpfs /dev/shm
mount --mkdir -t mqueue mqueue /dev/mqueue
mkdir /dev/net
mknod -m 666 /dev/ptmx c 5 2
mknod -m 666 /dev/net/tun c 10 200
mknod -m 666 /dev/fuse c 10 229
# Use a major number reserved for local use, so that no pod can access a real disk.
mknod -m 660 /dev/disk0 b 60 0
chgrp 6 /dev/disk0

mkdir /run/etc /run/etc.work
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/etc.work overlay /etc
rm -rf /etc/{resolv.conf,hosts,cni,cdi,containerd,kontiki,rancher}
printf 'nameserver 192.0.2.53\nsearch example.com\noptions timeout:1\n' >/etc/resolv.conf
printf '127.0.0.1 localhost\n192.0.2.1 node\n' >/etc/hosts
hostname node
ip -batch - <<END
link set lo up
link add eth0 up type veth peer name peer0
link set peer0 up
address add 192.0.2.1/24 dev eth0
route add default via 192.0.2.254
END

# The kubelet requires these sysctl values, which are not namespaced.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
	file=$(mktemp -p /run)
	echo "${setting#*=}" >"$file"
	mount --bind "$file" "/proc/sys/${setting%=*}"
done

# For hostPath volumes.
mkdir -p /var/lib/host/{directory/sub,"with space"}
echo host | tee /var/lib/host/file >/var/lib/host/directory/sub/file
ln -s directory /var/lib/host/link
ln -s /etc /var/lib/host/directory/escape
ln -s sub /var/lib/host/directory/inside
mkfifo /var/lib/host/fifo
python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("/var/lib/host/socket")'
mount --mkdir -t tmpfs -o size=1m,nosuid,nodev,noexec tmpfs /var/lib/host/mounts/restricted
mount --mkdir -t tmpfs -o size=1m,ro tmpfs /var/lib/host/mounts/read-only
mount --make-rshared /

unset {http,https}_proxy {HTTP,HTTPS}_PROXY
export HOME=/run
. "$(dirname "$0")/components.sh"
# Otherwise the packaged binaries would run in its place without notice.
[ -d "${KONTIKI_REFERENCE:-/}" ] || die "KONTIKI_REFERENCE is not a directory, or is under /run, /var/lib or /var/log"
case $layout in
ours)
	dual_stack
	kontiki_server --disable monitoring,console
	kontiki_agent monitoring console
	;;
reference)
	dual_stack
	upstream_control_plane
	upstream_node
	kube_proxy
	;;
# The next two differ only in the node.
agent)
	kontiki_server --disable ingress,monitoring,console,history
	kontiki_agent ingress monitoring console history
	;;
kubelet)
	kontiki_server --disable ingress,monitoring,console,history
	upstream_node
	;;
controllers) seeded_controllers ;;
scripted) scripted_controllers ;;
apiservers) api_server_pair ;;
*) die "unknown layout: $layout" ;;
esac
"$@"
