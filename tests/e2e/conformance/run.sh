#!/usr/bin/env bash
# `KONTIKI=BINARY run.sh E2E_TEST [GINKGO_FLAG...]` runs the Kubernetes conformance specs on three servers and two
# nodes. E2E_TEST is upstream's e2e.test, with ginkgo in the same directory. Requires root and kubectl.
#
#   RESULTS  directory for e2e.log, junit_01.xml and the cluster's logs (default: a new temporary one)
#   IMAGES   directory of image archives to import, for a machine without internet access
set -euo pipefail
shopt -s nullglob
[ "$(id -u)" = 0 ] || { echo "nodes require root" >&2 && exit 1; }
kontiki=$(realpath -e "${KONTIKI:?set KONTIKI to the binary}")
e2e=$(realpath -e "${1:?pass the path of e2e.test}")
PATH=${KONTIKI_PEERS:+$KONTIKI_PEERS:}$PATH:/usr/sbin
results=$(realpath -m "${RESULTS:-$(mktemp -d)}")
mkdir -p "$results"
rm -f "$results"/{e2e.log,junit_01.xml}

images=()
for archive in ${IMAGES:+"$IMAGES"/*}; do images+=(--image "$archive"); done
[ -z "${IMAGES:-}" ] || [ ${#images[@]} != 0 ] || { echo "$IMAGES has no image archives" >&2 && exit 1; }

# Not in /tmp, which is often too small for two copies of the images.
cluster=$(mktemp -d -p /var/tmp)
finish() {
	local status=$? log
	for log in "$cluster"/{servers,agents}/*/log; do
		cp "$log" "$results/$(basename "$(dirname "$log")").log" || status=1
		! grep -H -A3 'panicked at' "$log" || status=1
	done
	[ ! -e "$cluster/cluster.json" ] || "$kontiki" down --data-dir "$cluster" --delete-data --quiet || status=1
	[ ! -e "$cluster" ] || rmdir "$cluster" || status=1
	echo "The logs and the report are in $results."
	exit $status
}
trap finish EXIT
trap 'exit 1' INT TERM
"$kontiki" up --data-dir "$cluster" --servers 3 --agents 2 "${images[@]}" --quiet

# Ginkgo runs the serial specs after the parallel ones. With --ignore-interrupts, tee records its last lines.
status=0
"$(dirname "$e2e")/ginkgo" --procs 4 --timeout 6h --no-color --silence-skips "${@:2}" --label-filter Conformance "$e2e" -- \
	--kubeconfig "$cluster/kubeconfig" --provider skeleton --num-nodes 2 --disable-log-dump --report-dir "$results" 2>&1 |
	tee --ignore-interrupts "$results/e2e.log" || status=1

# Ginkgo also succeeds if no spec matches, or if a spec skips itself.
selected=$(sed -nE 's/^Will run ([0-9]+) of .*/\1/p' "$results/e2e.log" | tail -n 1)
passed=$(sed -nE 's/^(SUCCESS|FAIL)!.* -- ([0-9]+) Passed .*/\2/p' "$results/e2e.log" | tail -n 1)
echo "${passed:=0} of ${selected:=0} conformance specs passed."
((status == 0 && passed > 0 && passed == selected))
