#!/usr/bin/env bash
# What needs a distribution's kernel, in emulated machines: `make test-machines`. It needs root.
#
#   KONTIKI=target/release/kontiki [CHAPTERS="apparmor sctp"] [KEEP=1] tests/machines/emulated.sh [BINARY...]
#
# The binaries are the node's tests, and those that they start (all that are not in a directory `deps`).
# The server s1 runs natively, because an emulated one misses its time limits on a busy host. The nodes v1 and v2 are emulated.
PATIENCE=${PATIENCE:-300}
. "$(dirname "$0")/common.sh"

chapters=${CHAPTERS-node_tests install limits apparmor sctp power_cut}
binaries=("$@")
vm=$here/vm.sh

on() {
	if [ "$1" = s1 ]; then "$machine" run s1 bash -euo pipefail -c "$2"; else "$vm" run "$1" bash -euo pipefail -c "$2"; fi
}
machines() { for name in "$MACHINES"/*/address; do basename "${name%/address}"; done; }
k() { "$machine" run s1 kubectl --kubeconfig /etc/kontiki/kubeconfig "$@"; }

# NAME NODE SPEC COMMAND: runs a pod with one container, which has these further fields.
pod() {
	k apply --filename - <<-END
		{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {app: $1}},
		 spec: {nodeName: $2, terminationGracePeriodSeconds: 1, containers: [{name: main, image: "tools:1", command: [sh, -c, "$4"], $3}]}}
	END
}

is_ready() { k wait --for condition=Ready --timeout "${patience}s" "$@"; }

chapter_node_tests() {
	local binary failed=()
	((${#binaries[@]})) || fail "name the binaries of the node's tests"
	on v1 "cd /host && cp --parents ${binaries[*]/#/.} /"
	for binary in "${binaries[@]}"; do
		[[ $binary = */deps/* ]] || continue
		# Debian's /tmp is in memory, and the tests look at what files take on a disk. The one that is skipped compresses a gigabyte.
		on v1 "TMPDIR=/var/tmp $binary --test-threads 1 --skip a_small_archive_cannot_fill_the_disk" || failed+=("$binary")
	done
	((${#failed[@]} == 0)) || fail "tests have failed in ${failed[*]}"
}

# NAME
join() {
	on "$1" "cp /host$KONTIKI /usr/bin/kontiki; for rocksdb in /host/var/tmp/kontiki-rocksdb-*; do ln -sf \$rocksdb /var/tmp; done"
	book "$1" 'sudo kontiki install --join % --token %' 192.168.50.11 "$(on s1 'kontiki token create 2>/dev/null')"
	is_ready "node/$1"
}

chapter_install() {
	"$machine" start s1 192.168.50.11
	on s1 "/host$KONTIKI install"
	join v1
}

chapter_limits() {
	pod limited v1 'resources: {limits: {cpu: 500m, memory: 32Mi}}' 'exec sleep inf'
	is_ready pod/limited
	expect "the limits" $'50000 100000\n33554432\n1' k exec limited -- sh -c 'cd /sys/fs/cgroup && cat cpu.max memory.max memory.oom.group'
	# With memory.oom.group the kernel kills the container, not only the process that is too large.
	k exec limited -- tail /dev/zero || true
	await "the container is killed" prints OOMKilled k get pod limited --output 'jsonpath={.status.containerStatuses[0].lastState}'
}

chapter_apparmor() {
	local may_mount='capabilities: {add: [SYS_ADMIN]}'
	pod confined v1 "securityContext: {$may_mount}" 'exec sleep inf'
	pod unconfined v1 "securityContext: {$may_mount, appArmorProfile: {type: Unconfined}}" 'exec sleep inf'
	is_ready pod/confined pod/unconfined
	expect "the profile" 'kontiki-default (enforce)' k exec confined -- cat /proc/1/attr/current
	k exec unconfined -- mount -t tmpfs tmpfs /tmp
	prints 'denied' k exec confined -- mount -t tmpfs tmpfs /tmp || fail "the profile allows a mount"
}

chapter_sctp() {
	on v1 'modprobe sctp'
	pod sctp v1 '' "exec socat SCTP4-LISTEN:7000,fork 'EXEC:echo associated'"
	pod sctp-client v1 '' 'exec sleep inf'
	k expose pod sctp --protocol SCTP --port 7 --target-port 7000
	is_ready pod/sctp pod/sctp-client
	await "the Service answers" prints '^associated' k exec sctp-client -- socat -u SCTP4-CONNECT:sctp:7,connect-timeout=5 -
}

# The power goes just after a pod has started, while much of it is only in the page cache.
chapter_power_cut() {
	pod survivor v1 '' 'exec redis-server'
	is_ready pod/survivor
	"$vm" cut v1
	"$vm" start v1
	await "the pod runs again" prints PONG k exec survivor -- redis-cli ping
	is_ready node/v1
}

"$vm" image >/dev/null
begin 10800
"$vm" start v1 192.168.50.41
for chapter in $chapters; do
	say "==== $chapter"
	"chapter_$chapter"
done
say "passed: $chapters"
