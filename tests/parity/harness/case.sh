#!/usr/bin/env bash
# `case.sh FILE` runs a case inside a side. This file has the commands for all cases; case-*.sh have the others.
# `timeout` gives it a process group of its own, and $RESULTS receives the files that outlive the case.
set -eEu
shopt -s extglob
HARNESS=$(dirname "$0")
. "$HARNESS/components.sh"
. "$HARNESS/case-nodes.sh"
. "$HARNESS/case-store.sh"

# WHAT EXPECTED ACTUAL: fails the case, but continues, unless ACTUAL matches the glob EXPECTED.
expect() {
	# shellcheck disable=SC2053 # It is a glob.
	[[ $3 == $2 ]] || fail "$1: expected '$2', got '$3'"
}

# SECONDS WHAT EXPECTED COMMAND...: waits until the output matches the glob EXPECTED. Otherwise the case ends.
within() {
	local deadline=$((SECONDS + $1)) actual
	# shellcheck disable=SC2053 # It is a glob.
	until actual=$("${@:4}" 2>&1) || true; [[ $actual == $3 ]]; do
		[ $SECONDS -lt $deadline ] || { fail "$2: expected '$3' within $1 s, got '$actual'" && exit 1; }
		sleep 0.5
	done
}

# WHAT MESSAGE COMMAND...: expects the command to fail with an error that contains MESSAGE.
refused() {
	expect "$1" "refused: *$2*" "$(outcome "${@:3}")"
}

# COMMAND...: prints `accepted`, or `refused: ` and the command's output.
outcome() {
	local output
	if output=$("$@" 2>&1); then echo accepted; else echo "refused: $output"; fi
}

# A variable would lose the failures of subshells, such as pipelines and background jobs.
fail() {
	touch "$RESULTS/failed"
	echo "FAIL: $*"
}

# COMMAND: runs when the case ends, after its pods have been deleted. Later commands run first.
at_end() {
	cleanups=("$1" "${cleanups[@]}")
}

# Tells the runner not to run other cases at the same time.
alone() { :; }

# kubectl in the namespace of the case.
k() {
	kubectl --namespace "$NS" "$@"
}

# KIND/NAME JSONPATH
field() {
	k get "$1" --output "jsonpath={$2}"
}

# KIND/NAME TYPE: prints the status of a condition.
condition() {
	field "$1" ".status.conditions[?(@.type==\"$2\")].status"
}

# NAME REASON: prints the messages of an object's events.
events() {
	k get events --field-selector "involvedObject.name=$1,reason=$2" --output 'jsonpath={.items[*].message}'
}

# Creates the objects on standard input.
create() {
	python expand.py >"$OUT/manifest" && submit
}

# NAME: creates a pod whose spec is on standard input.
pod() {
	python expand.py "$1" >"$OUT/manifest" && submit
}

submit() {
	k create --filename "$OUT/manifest" --output name >>"$OUT/created"
}

# SUBJECT EVENT: adds an event to the timeline, as `mark EVENT` does in a container.
mark() {
	echo "$(cut -d ' ' -f 1 /proc/uptime) $*" >>"$OUT/timeline"
}

# SUBJECT EVENT: prints how often an event has happened.
count() {
	grep -cE "^\S+ $1 (.*, )?($2)(,|$)" "$OUT/timeline" || true
}

# SECONDS SUBJECT EVENT: waits for an event of the timeline.
await() {
	within "$1" "events '$3' of $2" '[1-9]*' count "$2" "$3"
}

# [GROUP/VERSION/]RESOURCE: adds the phases, conditions, restarts and deletions of these objects to the timeline.
record() {
	local prefix=/api/v1
	[[ $1 != */* ]] || prefix=/apis/${1%/*}
	python record.py "$prefix/namespaces/$NS/${1##*/}" "$OUT/timeline"
}

# TOLERANCE_SECONDS PATTERN...: has the runner compare the events that match these regular expressions.
compare_timelines() {
	[[ $# -gt 1 && $1 == +([0-9])?(.+([0-9])) ]] || die "usage: compare_timelines SECONDS PATTERN..."
	(IFS=$'\t' && echo "$*") >>"$RESULTS/comparisons"
}

# PREFIX SUBJECT [EXTENSION]: like `issue`, but with only this extension. Without one, the X.509 version is 1.
issue_plain() {
	local flags=(-config /dev/null)
	# Since OpenSSL 3.2, version 1 must be requested.
	if [ $# = 3 ]; then flags+=(-addext "$3"); elif [[ $(openssl req -help 2>&1) == *-x509v1* ]]; then flags+=(-x509v1); fi
	new_key "$1.key"
	openssl req -x509 -key "$1.key" -subj "$2" -CA "$PKI/ca.crt" -CAkey "$PKI/ca.key" -out "$1.crt" "${flags[@]}"
	[ $# = 3 ] || expect "the certificate $1" '*Version: 1*' "$(openssl x509 -in "$1.crt" -noout -text)"
}

python() {
	/usr/bin/python3 -B "$HARNESS/$1" "${@:2}"
}

finish() {
	local status=$? cleanup
	set +e
	trap '' TERM
	[ $status = 0 ] || [ -e "$RESULTS/failed" ] || fail "exit status $status${error_line:+ in line $error_line}"
	find "$OUT" -maxdepth 1 \( -name timeline -o -name '*.log' \) -exec cp {} "$RESULTS" ';'
	{
		if [ -n "$has_namespace" ]; then
			kubectl delete namespace "$NS" --wait=false
			# No node would confirm the deletion of a pod on a fake node.
			kubectl delete --raw "/api/v1/namespaces/$NS/pods?gracePeriodSeconds=$([ -n "${HAS_FAKE_NODES:-}" ] && echo 0 || echo 1)" >/dev/null
			grep -F "$NS" "$OUT/created" | xargs -r kubectl delete --ignore-not-found --wait=false
		fi
		for cleanup in "${cleanups[@]}"; do (eval "$cleanup") || fail "cleaning up: $cleanup" >&3; done
	} 3>&1 >"$RESULTS/cleanup.log" 2>&1
	pkill --pgroup 0 --ignore-ancestors
	rm -rf "$OUT"
	[ ! -e "$RESULTS/failed" ] || exit 1
	exit 0
}

export NS=case-$SRANDOM
export OUT=/run/cases/$NS
has_namespace='' cleanups=()
mkdir -p "$OUT" && cd "$OUT"
touch timeline created && chmod 777 . timeline
trap finish EXIT
# The last two entries of the stack are this file's.
trap 'error_line=${BASH_LINENO[*]: -3:1}; : "${error_line:=$LINENO}"' ERR
trap 'exit 124' TERM
if [[ $1 == */store/*.sh ]]; then
	ip link set lo up
else
	[ -z "$ALONE" ] || wait_for_empty_node
	kubectl create namespace "$NS" >/dev/null
	has_namespace=true
	within 30 "the default service account" '*default*' api "/api/v1/namespaces/$NS/serviceaccounts/default"
fi
if [ -n "$RESTART" ]; then
	interrupt_node &
	interruption=$!
fi
# shellcheck source=/dev/null
. "$1"
[ -z "$RESTART" ] || wait "$interruption"
