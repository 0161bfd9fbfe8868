#!/bin/bash
# Forwards a pod's logs to a real OTLP collector and a real OpenSearch. Meanwhile both are restarted, the
# agent is killed, and the pod is deleted while the receivers are down. Each receiver must get every line with
# its labels and owner, and OpenSearch exactly once.
#
#   tests/e2e/monitoring/forwarding.sh
#
# Needs root, kubectl, jq and curl. $ROTEL is the collector (`rotel-agent` from the Python package rotel).
# $OPENSEARCH is the path of bin/opensearch. That installation must be readable by the user `nobody` and have
# no security plugin; set $JAVA_HOME if it has no bundled JDK. $KONTIKI is the binary to test. Takes about
# three minutes.
set -euo pipefail
rotel=${ROTEL:?name the binary rotel-agent}
opensearch=$(readlink -f "${OPENSEARCH:?name bin/opensearch}")
kontiki=${KONTIKI:-kontiki}
work=$(mktemp -d)
chmod 755 "$work"
export KUBECONFIG=$work/cluster/kubeconfig
image=docker.io/library/kontiki-hello:1
receivers=()

stop_receivers() {
	[ ${#receivers[@]} -gt 0 ] || return 0
	kill "${receivers[@]}" 2>/dev/null || true
	wait "${receivers[@]}" || true
	receivers=()
}
finish() {
	stop_receivers
	"$kontiki" down --data-dir "$work/cluster" >/dev/null || true
	rm -rf --one-file-system "$work"
}
trap finish EXIT
trap 'exit 1' INT TERM

await() {
	local what=$1 end=$((SECONDS + 360))
	shift
	until "$@" >"$work/last" 2>&1; do
		if [ $SECONDS -ge $end ]; then
			echo "FAILED: $what"
			tail -n 20 "$work/last" "$agent/log" "$work/rotel.log" "$work/opensearch.log"
			exit 1
		fi
		sleep 1
	done
	echo "ok ($SECONDS s): $what"
}

start_receivers() {
	NO_COLOR=1 "$rotel" start --otlp-http-endpoint "$host:14318" --otlp-grpc-endpoint "$host:14317" --exporter blackhole --disable-batching \
		--debug-log logs --debug-log-verbosity detailed >>"$work/rotel.log" 2>&1 &
	receivers+=($!)
	(
		cd "$work/opensearch"
		export OPENSEARCH_PATH_CONF=$PWD/config OPENSEARCH_JAVA_OPTS="-Xms512m -Xmx512m -XX:TieredStopAtLevel=1"
		exec setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups "$opensearch" -Ediscovery.type=single-node \
			-Ehttp.host="$host" -Ehttp.port=19200 -Etransport.port=19300 -Epath.data="$PWD/data" -Epath.logs="$PWD/logs" \
			-Ecluster.routing.allocation.disk.threshold_enabled=false
	) >>"$work/opensearch.log" 2>&1 &
	receivers+=($!)
}

# PID: checks whether a process has fully exited. Its ports and locks are released once only the zombie main
# thread remains.
has_exited() { [ ! -e "/proc/$1" ] || [ "$(grep -cE '^(State:\sZ|Threads:\s1$)' "/proc/$1/status")" = 2 ]; }

# Kills the agent and restarts it with the receivers configured.
restart_agent() {
	local pid
	pid=$(cat "$agent/pid")
	kill -KILL "$pid"
	await "the agent has ended" has_exited "$pid"
	setsid "$kontiki" agent --config "$agent/config.json" --logs-otlp-url "http://$host:14318" \
		--logs-elasticsearch-url "http://$host:19200" >>"$agent/log" 2>&1 &
	echo $! >"$agent/pid"
	disown
}

in_opensearch() {
	curl -fsS --noproxy '*' "http://$host:19200/kontiki-logs/_count" -H 'Content-Type: application/json' -d '{"query": {"bool": {"filter": [
		{"match": {"message": "counted"}}, {"term": {"kubernetes.labels.keyword": "app=counter"}},
		{"term": {"kubernetes.namespace.keyword": "default"}}, {"term": {"kubernetes.workload.name.keyword": "counter"}}]}}}' | jq .count
}
in_rotel() { grep -ao 'counted [0-9]*' "$work/rotel.log" | sort -u | wc -l; }
has() {
	local count
	count=$("$1") && echo "$count lines" && test "$count" "$2" "$3"
}

"$kontiki" image build-hello --name "$image" "$work/hello.tar" >/dev/null
"$kontiki" up --quiet --data-dir "$work/cluster" --isolated --image "$work/hello.tar"
agent=$(echo "$work"/cluster/agents/*)
# The host's address on the cluster's bridge.
host=$(jq -r '.servers[0] | ltrimstr("https://") | split(":")[0]' "$agent/config.json")
mkdir -p "$work/opensearch/logs"
cp -r "${opensearch%/bin/*}/config" "$work/opensearch/"
# Disable GC logs, which would be written to the installation directory.
sed -i '/gc\.log/d' "$work/opensearch/config/jvm.options"
chown -R nobody "$work/opensearch"

start_receivers
restart_agent
kubectl create deployment counter --image "$image" -- \
	sh -c 'trap "echo total \$i; exit" TERM; i=0; while :; do echo "counted $((i += 1))"; sleep 0.05; done' >/dev/null
await "the collector gets lines" has in_rotel -gt 0
await "OpenSearch gets lines" has in_opensearch -gt 0
restart_agent
await "the collector gets more after the agent was killed" has in_rotel -gt $(($(in_rotel) + 100))
stop_receivers
kubectl delete deployment counter --cascade=foreground >/dev/null
await "the logs of the deleted pod are compressed" compgen -G "$agent/data/agent/kept-logs/default_counter-*/*.zst"
restart_agent
start_receivers
await "the deleted pod's lines are found" "$kontiki" logs deployment/counter --tail 1
total=$("$kontiki" logs deployment/counter --grep '^total' -o plain | cut -d' ' -f2)
await "the collector has all $total lines" has in_rotel -eq "$total"
await "OpenSearch has each of them once" has in_opensearch -eq "$total"
for attribute in k8s.namespace.name.*default k8s.deployment.name.*counter k8s.pod.label.app.*counter; do
	await "the collector has $attribute" grep -aq "$attribute" "$work/rotel.log"
done
