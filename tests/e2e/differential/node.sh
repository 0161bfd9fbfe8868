#!/usr/bin/env bash
# `node.sh ours|reference COMMAND...` starts a single-node cluster and runs COMMAND alongside it. Both
# variants use Kontiki's control plane. Everything runs in new namespaces, on tmpfs and in one cgroup, and is
# removed when the command exits. Logs are written to $LOGS.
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
		mkdir "$parent/differential-$$"
		groups+=("$parent/differential-$$")
		for file in cpuset.cpus cpuset.mems; do [ ! -e "$parent/$file" ] || cat "$parent/$file" >"${groups[-1]}/$file"; done
	done <<<"$trees"
	# Only PID 1 joins the cgroups, because it could not move `unshare` out of them again.
	join='for group in $0; do echo 0 >"$group/cgroup.procs"; done; exec unshare --cgroup "$@"'
	unshare --pid --net --mount --uts --ipc --fork --kill-child --mount-proc sh -ec "$join" "${groups[*]}" "$0" "$@" &
	wait $!
	exit
fi

side=$1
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

export KUBECONFIG=/var/lib/cluster/kubeconfig HOME=/run
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
trap 'find /var/lib/cluster -maxdepth 3 -type f -name log -exec cat {} + >"$LOGS/$side.log"' EXIT
"$KONTIKI" up --quiet --data-dir /var/lib/cluster --disable ingress,monitoring,console,history --agents "$([ "$side" = ours ] && echo 1 || echo 0)"

if [ "$side" = reference ]; then
	tools=$(realpath "$KONTIKI_PEERS/../..")
	PATH=$tools/containerd/usr/bin:$tools/usr/sbin:$KONTIKI_PEERS:$PATH
	mkdir -p /etc/cni/net.d
	cat >/etc/cni/net.d/pods.conflist <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
	END
	# Unprivileged ports and ICMP are enabled in k3s, and by default since containerd 2.0.
	cat >/run/containerd.toml <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost:5000/default:1"
		restrict_oom_score_adj = true
		enable_unprivileged_ports = true
		enable_unprivileged_icmp = true
		cni.bin_dir = "$tools/containerd/usr/lib/cni"
	END
	"$KONTIKI" kubeconfig --data-dir /var/lib/cluster --node node --address 192.0.2.1 --out /run/keys >/dev/null
	cat >/run/kubelet.yaml <<-END
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		tlsCertFile: /run/keys/server.crt
		tlsPrivateKeyFile: /run/keys/server.key
		authentication: {x509: {clientCAFile: /run/keys/ca.crt}}
		authorization: {mode: AlwaysAllow}
		clusterDNS: [10.96.0.10]
		clusterDomain: cluster.local
		failSwapOn: false
		protectKernelDefaults: true
		makeIPTablesUtilChains: false
		oomScoreAdj: 0
		podPidsLimit: 16384
		registryPullQPS: 0
		volumePluginDir: /run/volume-plugins
		featureGates: {ContainerRestartRules: true, EnvFiles: true, HostnameOverride: true}
	END
	containerd --config /run/containerd.toml >"$LOGS/containerd.log" 2>&1 &
	timeout 60 sh -c 'until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done'
	# Garbage collection counts a container that has not started yet as dead. With the default of one, it could
	# remove the previous instance during a restart, and `lastState` with it.
	kubelet --config /run/kubelet.yaml --kubeconfig $KUBECONFIG --maximum-dead-containers-per-container 2 >"$LOGS/kubelet.log" 2>&1 &
fi
"$@"
