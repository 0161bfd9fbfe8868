#!/usr/bin/env bash
# `KONTIKI=BINARY run.sh [--minutes N] [--samples FILE]` starts three servers and a node with short timers, and
# runs age.py against them. Requires root, kubectl, cc, openssl and Python.
if [ $$ != 1 ]; then
	KONTIKI=$(realpath "${KONTIKI:?set KONTIKI to the binary}") && script=$(realpath "$0") && work=$(mktemp -d) || exit
	echo "Logs and data are in $work, which is removed if the test passes."
	env --chdir "$work" CALLER_DIR="$PWD" unshare --net --uts --pid --mount-proc --kill-child "$script" "$@" && rm -rf "$work"
	exit
fi
. "$(dirname "$0")/../settings/common.sh"
# PID 1 ignores signals that it does not handle.
trap 'exit 1' INT TERM
overlay /var/lib
overlay /var/log

# Auditing the large ConfigMaps in full rotates the log quickly.
echo '{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], rules: [
  {level: Request, verbs: [create], resources: [{resources: [configmaps]}]}, {level: Metadata, verbs: [create, delete]}]}' >audit.yaml
timers=(--history-window 1m --history-retention '2m,configmaps=0,pods=2m,leases=2m,events=2m,endpoints=2m,endpointslices=2m,ipaddresses=2m'
	--backup-interval 30s --backup-retention 2 --audit-policy-file "$PWD/audit.yaml" --audit-log-maxsize 1 --audit-log-maxbackup 2)
join=()
kontiki init --data-dir server-1 >/dev/null
for n in 1 2 3; do
	ip address add 192.0.2.1$n/24 dev eth0
	start server-$n kontiki server --name server-$n --data-dir server-$n --advertise 192.0.2.1$n --listen 192.0.2.1$n:6443 \
		--listen-etcd 192.0.2.1$n:2379 "${timers[@]}" "${join[@]}"
	await_api server-$n https://192.0.2.1$n:6443
	join=(--join 192.0.2.11:6443 --token "$(kontiki token create --data-dir server-1 --server)")
done
settings agent node.json <<END
{"imageDirs": ["$PWD/images"], "evictionHard": {}, "localVolumeTrashS": 30, "retainedLogsAge": "1m"}
END
# A node checks its certificates hourly and when its clock is set, which age.py does through this file.
cc -shared -fPIC -o shim.so "$here/../src/shim.c" -ldl
start node env LD_PRELOAD="$PWD/shim.so" FAULTS_CLOCK="$PWD/node-clock" \
	kontiki agent --address 192.0.2.1 --config node.json --name "$node" --data-dir "$PWD/node" --join 192.0.2.11:6443 --token "$(kontiki token create --data-dir server-1)"
await kubectl wait --for condition=Ready "node/$node"

processes=()
for name in "${!running[@]}"; do processes+=("$name=${running[$name]}"); done
env --chdir "$CALLER_DIR" python3 -B "$here/age.py" "$@" "$PWD" "${processes[@]}"
