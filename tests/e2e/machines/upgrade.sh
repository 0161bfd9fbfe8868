#!/usr/bin/env bash
# Upgrades the cluster of life.sh from the previous release under load, rolls back, upgrades again and finalizes,
# with a power cut in each phase. Requires root.
#
#   KONTIKI=target/quick/kontiki PREVIOUS=old/kontiki [CHAPTERS="load plain_upgrade"] [KEEP=1] tests/e2e/machines/upgrade.sh
#
# In addition to the invariants of life.sh, no acknowledged API write may be lost, and every node stays ready.
# Only the machine that lost power is exempt. Each chapter prints the longest pause that each client saw.
: "${PREVIOUS:?name the binary of the previous release}"
CHAPTERS=${CHAPTERS-load plain_upgrade plain_rollback cut_trial cut_upgrade environment cut_rollback crashes cut_finalization second_trial}

# ---- Load and measurements

# Creates ConfigMaps, and records those that were acknowledged. It moves to the next server after a failure.
write_forever() {
	local number=0 at=0 now
	while sleep 0.2; do
		number=$((number + 1))
		if curl -sSf --max-time 3 --output /dev/null --cacert /var/lib/kontiki-agent/pki/ca.crt --oauth2-bearer "$(</shared/token)" \
			--json "{\"metadata\": {\"name\": \"write-$number\"}}" "https://192.168.50.1$((at + 1)):6443/api/v1/namespaces/writes/configmaps"; then
			read -r now _ </proc/uptime
			echo "$now configmap/write-$number" >>/shared/times.api
		else
			at=$(((at + 1) % 3))
		fi
	done
}

# Gives the writer a token of the version that runs now.
renew_token() {
	k --namespace writes create token default --duration 2h >"$MACHINES/shared/token.part"
	mv "$MACHINES/shared/token"{.part,}
}

# NAME: starts a pod on every node with the version that runs now. The other version must adopt it.
add_residents() {
	k apply --filename - <<-END
		---
		{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: $1}, spec: {selector: {matchLabels: {resident: $1}},
		  template: {metadata: {labels: {resident: $1}}, spec: {containers: [{name: idle, image: "tools:1"}]}}}}
	END
	k rollout status "daemonset/$1" --timeout "${patience}s" >/dev/null
	containers | grep " $1-" | sort --output "$MACHINES/containers" - "$MACHINES/containers"
}

transitions() { k get nodes --output 'jsonpath={range .items[*]}{.metadata.name} {.status.conditions[?(@.type=="Ready")].lastTransitionTime}{"\n"}{end}'; }
stored_writes() { k --namespace writes get configmaps --output name | sort; }
has_more_writes() { (($(wc -l <"$MACHINES/shared/times.api") > $1)); }

# CLIENT: prints its longest pause since the last report.
longest_pause() {
	awk -v since="$(<"$MACHINES/reported")" '$1 > since && last && $1 - last > max { max = $1 - last } { last = $1 }
		END { printf "%.1f s", max }' "$MACHINES/shared/times.$1"
}

check_load() {
	local name acknowledged
	await "the API takes writes" has_more_writes "$(wc -l <"$MACHINES/shared/times.api")"
	acknowledged=$(cut -d' ' -f2 "$MACHINES/shared/times.api" | sort)
	for name in "${servers[@]}"; do
		expect "the writes that $name lacks" '' comm -23 <(echo "$acknowledged") <(server=$name stored_writes)
	done
	for name in $(k get pods --selector resident --output name); do await "a command runs in $name" k exec "$name" -- true; done
	expect "the nodes' last changes of readiness" "$(<"$MACHINES/transitions")" transitions
	say "$(wc -l <<<"$acknowledged") API writes, none lost; longest pauses: API $(longest_pause api)," \
		"application on n1 $(longest_pause n1), on s3 $(longest_pause s3)"
	cut -d' ' -f1 /proc/uptime >"$MACHINES/reported"
}

# ---- Power cuts

phase_is() { expect "the phase" "$1" k get upgrades.kontiki.io cluster --output 'jsonpath={.status.phase}'; }
await_phase() { patience=$((3 * patience)) await "the phase is $1" phase_is "$1"; }

# NAME STATE: waits until the machine has recorded this state for its server.
await_state() { await "the server of $1 is $2" on "$1" "grep '\"state\":\"$2\"' /var/lib/kontiki-upgrade/server.json"; }

# NAME: whether all containers of a machine that lost power run again.
has_restarted() {
	local own
	own=$(containers | grep "^$1 ") && ! grep -F -e ' false' -f <(cut -d' ' -f3 "$MACHINES/containers") <<<"$own"
}

# NAME: boots a machine after a power cut, and accepts the changes that the cut caused on it.
power_on() {
	local list
	[ -e "$MACHINES/$1/pid" ] || "$machine" start "$1"
	await "$1 is ready" on "$1" 'systemctl is-active kontiki'
	await "the containers of $1 run again" has_restarted "$1"
	for list in containers transitions; do
		{ grep -v "^$1 " "$MACHINES/$list" && "$list" | grep "^$1 "; } | sort --output "$MACHINES/$list"
	done
}

# NAME: cuts the power for long enough that the other servers notice.
cut_power() {
	say "$1 loses power"
	"$machine" cut "$1"
	sleep 15
	power_on "$1"
}

# NAME SIGNAL: a stopped supervisor holds the phase of an upgrade open.
signal_supervisor() { on "$1" "systemctl kill --kill-whom main --signal $2 kontiki"; }

# ---- Chapters

# FILE
start_upgrade() { as_operator s1 "sudo kontiki upgrade $1 --no-wait"; }

# PHASE FILE: waits for the phase, in which every machine must run this binary.
settle() {
	await_phase "$1"
	expect_binary "$2"
	check_load
	renew_token
}

chapter_load() {
	new=$(release 2)
	k create namespace writes
	k --namespace writes create rolebinding writer --clusterrole edit --serviceaccount writes:default
	await "the writer has a token" renew_token
	touch "$MACHINES/shared/times.api"
	{ declare -f write_forever && echo write_forever; } >"$MACHINES/shared/writer"
	on n1 'systemd-run --quiet bash /shared/writer'
	add_residents old
	transitions >"$MACHINES/transitions"
	cut -d' ' -f1 /proc/uptime >"$MACHINES/reported"
	check_load
}

chapter_plain_upgrade() {
	book s1 'sudo kontiki upgrade %' "$new"
	settle Upgraded "$new"
	add_residents new
}

chapter_plain_rollback() {
	book s1 'sudo kontiki upgrade --rollback'
	settle RolledBack "$installed"
}

# Version 0.1.0 makes no second trial.
chapter_cut_trial() {
	start_upgrade "$new"
	await_state s2 Trying
	cut_power s2
	settle RolledBack "$installed"
}

chapter_cut_upgrade() {
	signal_supervisor n2 STOP
	start_upgrade "$new"
	await_state s2 Prepared
	"$machine" cut s2
	signal_supervisor n2 CONT
	cut_power s2
	# This server has passed its trial, and other machines are in theirs.
	await_state s1 Upgraded
	server=s2 cut_power s1
	await_phase Upgraded
	cut_power s2
	settle Upgraded "$new"
}

# NAME SIGNAL: sends the signal to the server, and waits for its successor.
signal_server() {
	local find="pgrep -f '^[^ ]+ server --supervised'" pid
	await "the server of $1 runs" on "$1" "$find"
	pid=$(on "$1" "$find")
	on "$1" "kill -$2 $pid"
	await "the server of $1 has restarted" on "$1" "$find | grep -vx $pid"
}

# NAME PATTERN: waits until the server has exited with this error more often than a crash is tolerated.
await_exits() { await "$1 keeps reporting \"$2\"" on "$1" "((\$(journalctl --boot --unit kontiki | grep -c 'kontiki: .*$2') > 3))"; }

chapter_environment() {
	local late=/etc/systemd/system/kontiki.service.d/late.conf
	on s2 "install -D -m 644 /dev/stdin $late" <<<$'[Service]\nExecStartPre=ip address flush dev eth0'
	"$machine" cut s2
	MACHINES_BOOT_S=1 "$machine" start s2
	await_exits s2 'no longer has the address'
	on s2 "rm $late; systemctl daemon-reload"
	"$machine" address s2 "$(address s2)"
	power_on s2

	on s2 'systemctl stop kontiki; systemd-run --quiet --unit squatter socat TCP-LISTEN:6443,fork,reuseaddr /dev/null; systemctl start --no-block kontiki'
	await_exits s2 'in use'
	on s2 'systemctl stop squatter'
	await "s2 is ready" on s2 'systemctl is-active kontiki'

	for _ in 1 2 3 4; do signal_server s2 KILL; done
	await "s2 serves" reaches_n2 s2
	phase_is Upgraded
	settle Upgraded "$new"
}

chapter_cut_rollback() {
	"$machine" cut s2
	await "the rollback starts" as_operator s1 'sudo kontiki upgrade --rollback --no-wait'
	patience=$((2 * patience)) await "the rollback says what it waits for" prints 'leave --server s2' on s1 'kontiki upgrade --status'
	power_on s2
	await_state s1 Returned
	server=s2 cut_power s1
	settle RolledBack "$installed"
}

chapter_crashes() {
	book s1 'sudo kontiki upgrade %' "$new"
	for _ in 1 2 3; do signal_server s2 ABRT; done
	settle RolledBack "$installed"
	prints 'server/s2: the server keeps crashing' on s1 'kontiki upgrade --status' || fail "the rollback has another reason"
}

chapter_cut_finalization() {
	book s1 'sudo kontiki upgrade %' "$new"
	signal_supervisor s2 STOP
	as_operator s1 'sudo kontiki upgrade --finalize --no-wait'
	await_phase Finalizing
	cut_power s2
	installed=$new
	settle Finalized "$installed"
	for name in $(machines); do on "$name" "cmp $new /usr/local/bin/kontiki"; done
}

# The binary under test now supervises the upgrade.
chapter_second_trial() {
	new=$(release 3)
	start_upgrade "$new"
	await_state s2 Trying
	cut_power s2
	settle Upgraded "$new"
}

. "$(dirname "$0")/life.sh"
