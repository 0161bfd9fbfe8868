#!/usr/bin/env bash
# Restores a backup that undoes changes to pods, settings and addresses, and checks that the nodes follow the
# restored cluster without restarting its containers. Requires root and WireGuard.
#
#   KONTIKI=target/quick/kontiki [KEEP=1] tests/e2e/machines/restore.sh
. "$(dirname "$0")/common.sh"

k() { "$machine" run s1 kubectl --kubeconfig /etc/kontiki/kubeconfig --request-timeout 20s "$@"; }
describe() { k get nodes,pods,pvc,pv --output wide && k get events | tail -n 30; }
join() { on "$1" "kontiki install --join $(address s1) --token $(on s1 'kontiki token create')"; }
certified() { k get node "$1" --output 'jsonpath={.metadata.annotations.kontiki\.io/certified-addresses}'; }
is_encrypted() { on "$1" 'ip link | grep kontiki-wg'; }
pids() { on n1 'pgrep -f "[k]ontiki agent"; pgrep -fx "sleep 10000"'; }
restarts() { on n1 'journalctl --unit kontiki | grep -c "the node starts again" || true'; }

# NAME LAST-BYTE: boots a machine that uses the host's WireGuard programs.
boot() {
	"$machine" start "$1" "192.168.50.$2"
	on "$1" "ln -s /host$KONTIKI /usr/bin/kontiki; ln -s /host/usr/bin/{wg,wireguard-go} /usr/bin
		[ -e /dev/net/tun ] || { mkdir -p /dev/net; mknod /dev/net/tun c 10 200; }"
}

# NAME NODE COMMAND [CLAIM]. The command runs as PID 1, so it ignores SIGTERM.
pod() {
	k apply --filename - <<-END
		{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {nodeName: $2, terminationGracePeriodSeconds: 30,
		  containers: [{name: main, image: "tools:1", command: [sh, -c, '$3'], volumeMounts: [${4:+{name: data, mountPath: /data\}}]}],
		  volumes: [${4:+{name: data, persistentVolumeClaim: {claimName: $4\}\}}]}}
	END
}
# The lines of pods that write at the same time alternate.
writer='while :; do echo $HOSTNAME >>/data/log; sleep 1; done'
writers() { k exec early -- sh -c 'uniq /data/log | xargs'; }

# Checks that a new pod on n2 reaches the pod on n1 that has been running since before the backup.
check_nodes() {
	await "n2 is registered" k get node n2
	pod client n2 'exec sleep inf'
	await "n1 has its address" expect "the certified address" "$(address n1)" certified n1
	for name in n1 n2; do await "$name no longer encrypts" on $name '! ip link | grep kontiki-wg'; done
	await "the pods reach each other" k exec client -- ping -c 1 -W 1 "$(k get pod kept --output 'jsonpath={.status.podIP}')"
	expect "the processes of the agent and the pod" "$before" pids
}

restore() {
	"$machine" destroy s1
	boot s1 11
	on s1 'mkdir -m 755 /var/lib/kontiki-upgrade; touch /var/lib/kontiki-upgrade/{server.json,agent.json,pending}'
	on s1 "kontiki restore ${backup%%: *} --key-file /shared/key --backup-interval 3h"
	expect "the state of an earlier upgrade" '' on s1 'ls /var/lib/kontiki-upgrade'
}

begin 900
boot s1 11
boot n1 21
boot n2 22
on s1 'kontiki install --no-node --backup-location /shared/backups --backup-interval 0 && kontiki backup key >/shared/key'
join n1
pod kept n1 'exec sleep 10000'
k apply --filename - <<<'{apiVersion: v1, kind: PersistentVolumeClaim,
  metadata: {name: data, annotations: {volume.kubernetes.io/selected-node: n1}},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}'
await "kept runs" k exec kept -- true
await "the claim is bound" prints Bound k get pvc data

say "the backup has a pod that has not started, and an unfinished change of settings"
on n1 'systemctl stop kontiki'
pod early n1 "$writer" data
on s1 'kontiki config set backup-interval=1h' &
command=$!
await "s1 tries the change" on s1 'grep -x "backup-interval: 1h" /var/lib/kontiki/config.yaml'
await "a backup is created" on s1 'kontiki backup now >/shared/backup'
backup=$(<"$MACHINES/shared/backup")
wait $command

say "the pod is replaced, n1 gets another address, and n2 joins with encryption"
k delete pod early --force
pod late n1 "$writer" data
on s1 'kontiki config set pod-encryption=wireguard'
"$machine" address n1 192.168.50.31
on n1 'systemctl start kontiki'
join n2
await "late runs" k exec late -- grep late /data/log
await "n1 has its address" expect "the certified address" "$(address n1)" certified n1
for name in n1 n2; do await "$name encrypts" is_encrypted $name; done

say "the first restore"
pod=$(pids | tail -n 1)
restore
await "early runs" k exec early -- grep early /data/log
expect "the writers of the volume" 'late early' writers
prints backup-interval=3h on s1 'kontiki config show'
# The agent's process has restarted once, to drop the flag that it had inherited.
await "n1 no longer encrypts" on n1 '! ip link | grep kontiki-wg'
before=$(pids)
expect "the process of the pod" "$pod" tail -n 1 <<<"$before"
check_nodes

say "the second restore, while n2 is off"
"$machine" cut n2
count=$(restarts)
restore
"$machine" start n2
check_nodes
await "early runs" expect "the writers of the volume" 'late early' writers
expect "the restarts of n1" $((count + 1)) restarts
say passed
