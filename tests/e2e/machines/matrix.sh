#!/usr/bin/env bash
# Injects the faults in faults.sh into one of three servers that are also nodes, judges each from outside the
# cluster, and prints a Markdown table. Requires root.
#
#   KONTIKI=target/quick/kontiki [FAULTS="pause loss"] [VICTIMS="leader follower"] [MOMENTS="steady started upgraded"] \
#     [LOGS=DIRECTORY] tests/e2e/machines/matrix.sh
#
# A cell is a fault, a victim and a moment. Each fault runs with every listed victim and moment. Without a
# list, the faults take turns, starting with turn number ROTATION (0 to 5), which by default changes daily.
# `started` is just after all machines have booted, and `upgraded` is an upgrade that is not finalized. LOGS keeps
# the logs of every cell.
#
# Every cell has the same verdict:
#
# 1. The other two nodes stay Ready, and their pods are not restarted.
# 2. The clients of the application and of the API recover in time, after the fault and after its repair.
# 3. If a client keeps failing, even through only one machine, doctor fails on another machine and names the
#    victim, and doctor names the cause there or on the victim. After the repair, it passes everywhere.
. "$(dirname "$0")/common.sh"

# The limits in docs/high-availability.md, in seconds. The application has `fast`, or `slow` if the node is
# reachable but loses its pods, or `manual` if it needs the repair.
api_limit=7 fast=15 slow=68 manual=0
# A fault lasts at least until its node's Lease has expired, and then for a window without failed requests.
grace=45 window=10
# The clients' timeouts.
request_timeout=4 write_timeout=2

. "$here/faults.sh"

servers=(s1 s2 s3) virtual_ip=192.168.50.100 observer=s1
shim='LD_PRELOAD=/shared/shim.so FAULTS_CLOCK=/etc/clock-offset'

k() { "$machine" run "$observer" kubectl --kubeconfig /etc/kontiki/kubeconfig --server https://127.0.0.1:6443 --request-timeout 20s "$@"; }
usual_address() { echo "192.168.50.1${1#s}"; }
boot() { MACHINES_BOOT_S=0.1 "$machine" start "$1" "$(usual_address "$1")" 2>/dev/null; }
sleep_until() { sleep $(($1 > EPOCHSECONDS ? $1 - EPOCHSECONDS : 0)); }
is_off() { [ ! -e "$MACHINES/$1/pid" ]; }

# ---- The cluster

# NAME: prints where the machine's /var/lib is mounted. It is on ext4, because tmpfs cannot freeze or fail.
disk() { echo "$MACHINES/$1/files/lib"; }
mount_disk() { "$machine" lan mount --mkdir -o loop,noatime,errors=remount-ro "$(disk "$1").img" "$(disk "$1")"; }

# NAME ENCAPSULATION
new_machine() {
	[ ! -e "$MACHINES/$1" ] || "$machine" destroy "$1"
	boot "$1"
	"$machine" cut "$1"
	"$machine" lan mkfs.ext4 -q -m 0 -N 20000 -d "$(disk "$1")" "$(disk "$1").img" 3G >/dev/null
	mount_disk "$1"
	"$machine" start "$1"
	# By default, a node would take no pods for five minutes after its disk was full.
	on "$1" "mkdir -p /etc/kontiki/config.yaml.d /etc/systemd/system/kontiki.service.d
		echo '{\"encapsulation\": \"$2\", \"evictionPressureTransitionPeriod\": \"5s\"}' >/etc/kontiki/agent.json
		echo 'agent-config: /etc/kontiki/agent.json' >/etc/kontiki/config.yaml.d/agent.yaml
		printf '[Service]\nEnvironment=$shim\n' >/etc/systemd/system/kontiki.service.d/clock.conf"
}

# ENCAPSULATION
install_cluster() {
	local name flags="--virtual-ip $virtual_ip"
	for name in "${servers[@]}"; do
		new_machine "$name" "$1"
		on "$name" "/host$KONTIKI install --upgrade-key $(upgrade_key) $flags" >/dev/null
		[ "$name" != s1 ] || flags="--server --join $virtual_ip --token $(on s1 'kontiki token create --server 2>/dev/null')"
	done
	k apply --validate=false --filename - <"$here/matrix.yaml" >/dev/null
	k create token default --duration 24h >"$MACHINES/token"
}

has_all_pods() {
	expect "the ready pods" 6 grep -cx True < <(k get pods --output \
		'jsonpath={range .items[*]}{.metadata.deletionTimestamp}{.status.conditions[?(@.type=="Ready")].status}{"\n"}{end}')
}

# MOMENT ENCAPSULATION: installs a cluster, unless the previous cell has left a suitable one.
reach_moment() {
	local name shape=$2
	[ "$1" != upgraded ] || shape+=' upgraded'
	if [ "$(cat "$MACHINES/shape" 2>/dev/null)" != "$shape" ]; then
		rm -f "$MACHINES/shape"
		install_cluster "$2"
		await "the application runs" has_all_pods
	fi
	if [ "$1" = upgraded ] && ! prints '^Phase: Upgraded' on s1 'kontiki upgrade --status' >/dev/null; then
		on s1 "kontiki upgrade $(release 2)" >/dev/null
	elif [ "$1" = started ]; then
		for name in "${servers[@]}"; do "$machine" cut "$name"; done
		for name in "${servers[@]}"; do boot "$name"; done
	fi
	await "the clients succeed" all_succeed
	await "the application runs" has_all_pods
	# Nodes start to probe each other 15 s after they join.
	[ "$1" = started ] || [ -e "$MACHINES/shape" ] || sleep 20
	rm -f "$MACHINES/shape"
	echo "$shape" >"$cell/shape"
}

leader() {
	local name
	for name in "${servers[@]}"; do
		if on "$name" "ip -oneline address | grep $virtual_ip/ >/dev/null"; then echo "$name" && return; fi
	done
	return 1
}

# Prints what must not change on the other two nodes.
bystanders() {
	local name
	for name in "${others[@]}"; do
		k get node "$name" --output 'jsonpath={.metadata.name} {range .status.conditions[?(@.type=="Ready")]}{.status} {.lastTransitionTime}{end}{"\n"}'
		k get pods --field-selector "spec.nodeName=$name,status.phase=Running" --output \
			'jsonpath={range .items[*]}{.metadata.name} {.metadata.deletionTimestamp} {..restartCount}{"\n"}{end}'
		# The API could be wrong.
		on "$name" 'pgrep --parent "$(pgrep -d, -f "^sh -c trap")" -x httpd'
	done
}

# ---- The clients, which run on the LAN. Each prints `ok`, `failed`, or `out` if a load balancer would skip the machine.

# NAME: requests the application through a node, if the node passes its health check. Large headers and a large
# response fill packets in both directions.
request() {
	local address response
	address=$(<"$MACHINES/$1/address")
	curl -sf --noproxy '*' --max-time 1 --output /dev/null "http://$address:10256/healthz" || { echo out && return; }
	response=$(curl -sf --noproxy '*' --max-time "$request_timeout" --header "Padding: $(printf %03000d 0)" "http://$address:30080/cgi-bin/call") || true
	if [[ $response = *complete ]]; then echo ok; else echo failed; fi
}

# ADDRESS
write() {
	curl -sfk --noproxy '*' --max-time "$write_timeout" --output /dev/null --oauth2-bearer "$(<"$MACHINES/token")" --request PATCH \
		--header Content-Type:application/merge-patch+json --data "{\"data\": {\"n\": \"$SRANDOM\"}}" \
		"https://$1:6443/api/v1/namespaces/default/configmaps/written" && echo ok || echo failed
}

# Logs one attempt of each client, as lines of `TIME CLIENT OUTCOME`.
attempt() {
	local name now=$EPOCHSECONDS
	for name in s1 s2 s3; do echo "$now $name $(request $name)" & done
	echo "$now api $(write "$virtual_ip")" &
}

export -f request write attempt
export request_timeout write_timeout virtual_ip

all_succeed() { expect "the successful clients" 4 grep -c ' ok$' < <("$machine" lan bash -c 'attempt; wait'); }

start_clients() {
	touch "$cell/running"
	"$machine" lan bash -c 'while [ -e "$0" ]; do attempt; sleep 1; done; wait' "$cell/running" >>"$cell/requests" &
}

# CLIENT FROM TO: prints the seconds after FROM from which all of the client's requests until TO succeeded. The
# application also fails if all nodes are out. For a single machine as CLIENT, `out` is a failure.
outage() {
	awk -v client="$1" -v from="$2" -v to="$3" '
		$1 < from || $1 >= to || $3 == "ok" { next }
		client == $2 || client == "application" && $2 != "api" && ($3 == "failed" || ++out[$1] == 3) { if ($1 - from >= last) last = $1 - from + 1 }
		END { print last + 0 }' "$cell/requests"
}

# CLIENT OUTCOME FROM: counts the client's requests since FROM whose outcome matches.
count() { awk -v client="$1" -v outcome="$2" -v from="$3" '$1 >= from && $2 == client && $3 ~ outcome { n++ } END { print n + 0 }' "$cell/requests"; }

# ---- The verdict

object() {
	say "FAILED: $*"
	echo "$*" >>"$cell/objections"
}

# The timeout is outside the machine, because a process that waits for a frozen disk cannot exit.
doctor() { timeout 55 "$machine" run "$1" bash -c "$shim kontiki doctor" 2>&1; }

# NAME: saves the machine's diagnosis, and its findings without the remedies.
diagnose() {
	local status=0
	: >"$cell/findings-$1"
	! is_off "$1" || return 0
	doctor "$1" >"$cell/doctor-$1" || status=$?
	((status == 0)) || sed -nE 's/^FAIL +([^ ]+) +/\1: /p' "$cell/doctor-$1" >"$cell/findings-$1"
}

# CLIENT LIMIT FROM: records the client's outage, and checks it.
judge_client() {
	local seconds
	seconds=$(outage "$1" "$3" $(($3 + hold)))
	if ((seconds > hold - window)); then echo 'Until repaired'; else echo "$seconds s"; fi >"$cell/$1"
	(($2 == manual || seconds <= $2)) || object "the $1 failed for $seconds s, more than $2 s"
}

# CAUSE FROM
judge_doctor() {
	local client finding is_failing=''
	for client in application api "$victim"; do
		(($(outage "$client" "$2" $(($2 + hold))) <= hold - window)) || is_failing=1
	done
	[ "$(<"$cell/direct")" = ok ] || is_failing=1
	grep -E "\b($victim|$(address "$victim"))\b" "$cell/findings-$observer" >"$cell/accusations" || true
	finding=$(cat "$cell/findings-$victim" "$cell/accusations" | grep -E -m 1 -- "$1") || true
	if [ -n "$is_failing" ]; then
		[ -s "$cell/accusations" ] || object "doctor on $observer does not name $victim"
		[ -n "$finding" ] || object "doctor does not name the cause"
	fi
	echo "${finding:-$(cat "$cell/findings-$victim" "$cell/findings-$observer" | sed -n 1p)}" >"$cell/finding"
}

# FAULT ROLE MOMENT
run_cell() {
	local fault=$1 limit cause name began repaired client jobs=() encapsulation=CrossSubnet
	read -r _ limit cause < <(grep "^$fault " <<<"$table")
	hold=$(((limit > grace ? limit : grace) + window))
	[[ $fault != overlay* ]] || encapsulation=Always
	reach_moment "$3" $encapsulation
	victim=$(leader) others=()
	[ "$2" = leader ] || victim=s$((${victim#s} % 3 + 1))
	for name in "${servers[@]}"; do [ "$name" = "$victim" ] || others+=("$name"); done
	observer=${others[0]}
	bystanders >"$cell/bystanders"
	start_clients

	say "injecting $fault into $victim"
	began=$EPOCHSECONDS
	echo "$began $victim" >"$cell/began"
	"inject_$fault"
	# The diagnoses start after the window, because they compete with the clients for the host's CPUs.
	sleep_until $((began + hold))
	"$machine" lan bash -c "write $(address "$victim")" >"$cell/direct"
	for name in "$victim" "$observer"; do
		diagnose "$name" &
		jobs+=($!)
	done
	k get nodes,pods --output wide >"$cell/objects" || true
	wait "${jobs[@]}"
	sleep_until $((began + hold + request_timeout))
	for client in "${others[@]}" api; do
		(($(count "$client" . $((began + hold - window))) >= window / 2)) || object "the client of $client has stopped"
	done
	judge_client application "$limit" "$began"
	judge_client api $api_limit "$began"
	judge_doctor "$cause" "$began"

	say "repairing $victim"
	repaired=$EPOCHSECONDS
	echo "$repaired" >"$cell/repaired"
	if declare -F "repair_$fault" >/dev/null; then "repair_$fault"; fi
	await "the application runs again" has_all_pods
	await "the clients succeed again" all_succeed
	for name in "$victim" "${others[@]}"; do await "doctor passes again on $name" doctor "$name"; done
	(($(outage application "$repaired" "$EPOCHSECONDS") <= slow)) || object "the application failed for more than $slow s after the repair"
	(($(count api failed "$repaired") <= api_limit)) || object "the API failed for more than $api_limit s after the repair"
	for name in "${others[@]}"; do
		(($(count "$name" out "$began") <= request_timeout)) || object "$name failed its health check"
	done
	[ "$3" != upgraded ] || prints '^Phase: Upgraded' on "$observer" 'kontiki upgrade --status' >/dev/null || object "the upgrade was rolled back"
	bystanders | diff "$cell/bystanders" - >&2 || object "another node or its pods were disturbed"
	cp "$cell/shape" "$MACHINES/shape"
}

# Removes the faults that outlive a machine, or that would keep it from stopping.
release_machines() {
	local victim
	rm -f "$cell/running"
	stop_dropping || true
	for victim in "${servers[@]}"; do repair_frozen_disk || true; done
} 2>/dev/null

# FAULT ROLE MOMENT: appends a row to the table, even if the cell fails halfway.
report_cell() {
	local name row="| ${1//_/ } | $2 | $3 |" since=$EPOCHSECONDS
	cell=${LOGS:-$MACHINES/cells}/$1-$2-$3
	rm -rf "$cell"
	mkdir -p "$cell"
	say "==== $*"
	# In the foreground, testing the status would disable `set -e` inside the cell.
	run_cell "$@" &
	wait $! || object "the cell did not finish"
	release_machines
	for name in $(machines); do on "$name" "journalctl --no-pager --output short-unix --since @$since" >"$cell/journal-$name" || true; done
	for name in application api finding; do row+=" $(cat "$cell/$name" 2>/dev/null || true) |"; done
	if [ -e "$cell/objections" ]; then
		row+=" FAILED: $(paste -sd';' "$cell/objections")"
		tail --verbose --lines 50 "$cell"/{doctor,journal}-* >"$cell/excerpts" </dev/null
		[ -n "${LOGS:-}" ] || cat "$cell/excerpts" >&2
	fi
	echo "$row" | tee -a "$MACHINES/rows" >&2
}

# Prints the selected cells, ordered so that few need a new cluster.
cells() {
	local fault role moment turn=${ROTATION:-$((EPOCHSECONDS / 86400 % 6))} roles=(leader follower) moments=(steady started upgraded)
	for fault in ${FAULTS:-$(cut -d' ' -f1 <<<"$table")}; do
		declare -F "inject_$fault" >/dev/null || fail "there is no fault named $fault"
		for role in ${VICTIMS:-${roles[turn % 2]}}; do
			for moment in ${MOMENTS:-${moments[turn % 3]}}; do echo "$fault $role $moment"; done
		done
		turn=$((turn + 1))
	done | awk '{ print ($1 ~ /^overlay/) ($3 == "upgraded"), $0 }' | sort --stable --key 1,1 | cut -d' ' -f2-
}

selection=$(cells)
mapfile -t selection <<<"$selection"
begin $((600 * ${#selection[@]} + 600))
trap 'release_machines; fail "it was terminated"' INT TERM
cc -shared -fPIC -o "$MACHINES/shared/shim.so" "$here/../src/shim.c" -ldl
for line in "${selection[@]}"; do
	read -ra words <<<"$line"
	report_cell "${words[@]}"
done
echo "| Fault | Victim | Moment | Application | API | Finding of doctor |"
echo "|---|---|---|---|---|---|"
cat "$MACHINES/rows"
! grep -q FAILED "$MACHINES/rows" || fail "$(grep -c FAILED "$MACHINES/rows") of ${#selection[@]} cells"
say "passed: ${#selection[@]} cells"
