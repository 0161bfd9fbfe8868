#!/usr/bin/env bash
# Reproduces each symptom in docs/disaster-recovery.md on systemd machines, then recovers using the documented
# commands. Requires root.
#
#   KONTIKI=target/quick/kontiki [KEEP=1] tests/e2e/machines/recovery.sh [SCENARIO...]   all scenarios, or the named ones
#   KONTIKI=target/quick/kontiki SEED=7 [STEPS=15] tests/e2e/machines/recovery.sh        a random sequence
#
# s1 and s2 are servers, n1 is a node, and s3 is both. Each node has a local volume. Every scenario returns
# the cluster to this shape, so they can run in any order. After each one, all acknowledged Secrets and files
# must exist, and only one cluster may accept writes.
. "$(dirname "$0")/common.sh"
. "$here/page.sh"
. "$here/scenarios.sh"

servers=(s1 s2 s3) nodes=(n1 s3)
backup_flags='--backup-location /shared/backups --backup-interval 0'
# Acknowledged writes. A restore resets the Secrets to those in the last backup, but never the files in
# volumes.
secrets=() backed_up_secrets=() files=()

# Runs kubectl on $server (default: s1) against that machine's own API server.
k() { "$machine" run "${server:-s1}" kubectl --kubeconfig /etc/kontiki/kubeconfig --server https://127.0.0.1:6443 --request-timeout 20s "$@"; }

# VARIABLE CHOICE...: assigns the first choice to VARIABLE, or a random choice if SEED is set. Capturing
# printed output instead would need a subshell, which reseeds RANDOM.
pick() { printf -v "$1" %s "${@:2 + ${SEED:+RANDOM % ($# - 1) +} 0:1}"; }

# ---- Commands from the disaster recovery page

document=$here/../../../docs/disaster-recovery.md

# Like `page`, but runs a dry run and then the real command, which must take the announced steps.
page_as_planned() {
	local plan outcome steps='jq ".steps[] | del(.note)"'
	plan=$(page "$@" '--dry-run=--dry-run -o json') || fail "the plan is incomplete: $plan"
	outcome=$(page "$@" '--dry-run=-o json') || fail "the outcome is incomplete: $outcome"
	diff <(on "$1" "$steps" <<<"$plan") <(on "$1" "$steps" <<<"$outcome") || fail "the outcome differs from the dry run"
}

# ---- The cluster

# NAME [ADDRESS]: boots a machine with an empty disk, replacing any machine with that name. ADDRESS defaults
# to the old machine's address.
new_machine() {
	local address=${2:-$(address "$1")}
	[ ! -e "$MACHINES/$1" ] || "$machine" destroy "$1"
	"$machine" start "$1" "$address"
	on "$1" "ln -s /host$KONTIKI /usr/bin/kontiki; ln -s /usr/bin/kontiki /shared/backup.key ~operator"
}

# SERVER [--server]: prints the flags with which a machine joins through that server.
invitation() { echo "--join $(address "$1") --token $(on "$1" "kontiki token create ${2:-}")"; }

# NAME NODE: starts the pod NAME-0, with the claim NAME mounted at /data.
create_database() {
	# Disable scheduled backups in random runs. A disk can go missing right after a cluster restore, and the
	# volume would then be replaced from a backup.
	local interval=15m
	[ -z "${SEED:-}" ] || interval=0s
	k apply --namespace shop --filename - <<-END
		{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1, annotations: {volumes.kontiki.io/backup-interval: $interval}},
		  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
		---
		{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {selector: {matchLabels: {app: $1}}, template: {
		  metadata: {labels: {app: $1}},
		  spec: {nodeSelector: {kubernetes.io/hostname: $2}, terminationGracePeriodSeconds: 1,
		    containers: [{name: main, image: "tools:1", volumeMounts: [{name: data, mountPath: /data}]}],
		    volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}]}}}}
	END
	await "$1-0 runs" k exec --namespace shop "$1-0" -- true
}

install_cluster() {
	local name
	for name in 1 2 3; do new_machine s$name 192.168.50.1$name; done
	new_machine n1 192.168.50.21
	# The token must be available as soon as `install` returns.
	as_operator s1 "sudo kontiki install --no-node $backup_flags && sudo kontiki token create >/dev/null"
	as_operator s1 'sudo kontiki backup key >/shared/backup.key'
	as_operator s2 "sudo kontiki install --server --no-node $backup_flags $(invitation s1 --server)"
	as_operator s3 "sudo kontiki install --server $backup_flags $(invitation s1 --server)"
	as_operator n1 "sudo kontiki install $(invitation s1)"
	k create namespace shop
	k create deployment web --namespace shop --image tools:1 --replicas 0
	for name in "${nodes[@]}"; do create_database "$name" "$name"; done
	write_data
	back_up
}

# ---- Invariants

# NAME
write_secret() {
	echo "{apiVersion: v1, kind: Secret, metadata: {name: $1}, stringData: {value: $1}}" >"$MACHINES/shared/secret.yaml"
	await "a Secret is written" k apply --server-side --validate=false --filename /shared/secret.yaml
	secrets+=("$1")
}

write_data() {
	local name row=row-${#files[@]}
	write_secret "$row"
	for name in "${nodes[@]}"; do await "a file is written on $name" k exec --namespace shop "$name-0" -- touch "/data/$row"; done
	files+=("$row")
}

# SERVER: checks that a write accepted by any machine is visible through SERVER. Skips the machine `member`,
# which intentionally runs a separate cluster.
check_single_cluster() {
	local name probe
	for name in $(machines | grep -vx member); do
		probe=probe-$name-$SRANDOM
		server=$name k create configmap "$probe" &>/dev/null || continue
		server=$1 await "$1 sees the write that $name accepted" k get configmap "$probe"
	done
}

check_invariants() {
	local name
	for name in "${servers[@]}"; do
		server=$name await "$name is ready" k get --raw /readyz
		server=$name await "$name has every Secret" expect Secrets "$(printf %s "${secrets[@]}")" k get secrets "${secrets[@]}" \
			--output 'go-template={{range .items}}{{base64decode .data.value}}{{else}}{{base64decode .data.value}}{{end}}'
	done
	for name in "${nodes[@]}"; do await "$name has every file" k exec --namespace shop "$name-0" -- ls "${files[@]/#//data/}"; done
	check_single_cluster s1
}

describe() {
	k get nodes,pods,pvc,pv --all-namespaces --output wide && k get events --all-namespaces | tail -n 30
	say "failed in $scenario; to repeat: ${SEED:+SEED=$SEED STEPS=${#sequence[@]} }$0 $arguments"
}

mapfile -t scenarios < <(read_page | grep -v ' ')
scenarios+=("${other_scenarios[@]}")
arguments=$* sequence=("${@:-${scenarios[@]}}") RANDOM=${SEED:-0}
if [ -n "${SEED:-}" ] && [ $# = 0 ]; then
	sequence=()
	for ((step = 0; step < ${STEPS:-15}; step++)); do pick "sequence[$step]" "${scenarios[@]}"; done
fi

begin $((1800 + 600 * ${#sequence[@]}))
for scenario in install_cluster "${sequence[@]}"; do
	run_scenario
	check_invariants
	write_data
done
say "passed: ${sequence[*]}"
