#!/bin/bash
# Installs a real Prometheus with `kontiki addon` in a two-node cluster and runs the kubernetes-mixin rules.
# Every recording rule must have data, and no alert may fire while the cluster is healthy. The expected alerts
# must fire for a crash loop, a full volume and a dead node.
#
#   tests/e2e/monitoring/mixin.sh RULES
#
# RULES is kube-prometheus' manifests/kubernetesControlPlane-prometheusRule.yaml. Needs root, kubectl, jq,
# promtool, and static binaries of Prometheus ($PROMETHEUS) and BusyBox ($BUSYBOX). $KONTIKI is the binary to
# test. Takes about four minutes.
set -euo pipefail
rules=${1:?give the file with the rules of kubernetes-mixin}
kontiki=${KONTIKI:-kontiki}
work=$(mktemp -d)
export KUBECONFIG=$work/cluster/kubeconfig

finish() {
	"$kontiki" down --data-dir "$work/cluster" >/dev/null || true
	umount "$work/small" 2>/dev/null || true
	rm -rf --one-file-system "$work"
}
trap finish EXIT
trap 'exit 1' INT TERM

ask() { kubectl get --raw "/api/v1/namespaces/kube-system/services/kontiki-prometheus:http/proxy/api/v1/$1"; }
# QUERY LABEL: prints the distinct values of a label in a query's result.
values() { ask "query?query=$(jq -rn --arg q "$1" '$q|@uri')" | jq -r ".data.result[].metric.$2" | sort -u; }
# Waits until a check succeeds with no output. A check prints whatever is still missing.
await() {
	local what=$1 end=$((SECONDS + $2)) missing
	shift 2
	until missing=$("$@" 2>&1) && [ -z "$missing" ]; do
		if [ $SECONDS -ge $end ]; then
			printf 'FAILED: %s\n%s\n' "$what" "$missing"
			kubectl get pods -A -o wide
			kubectl -n kube-system logs deployment/kontiki-prometheus --tail 20
			exit 1
		fi
		sleep 2
	done
	echo "ok ($SECONDS s): $what"
}

mkdir -p "$work/image/root/bin" "$work/small"
cp "${PROMETHEUS:-$(command -v prometheus)}" "$work/image/root/bin/prometheus"
cp "${BUSYBOX:-$(command -v busybox)}" "$work/image/root/bin/busybox"
(
	cd "$work/image"
	tar -cf layer.tar -C root bin
	jq -n --arg layer "sha256:$(sha256sum layer.tar | cut -d' ' -f1)" --arg arch "$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')" \
		'{architecture: $arch, os: "linux", config: {}, rootfs: {type: "layers", diff_ids: [$layer]}}' >config.json
	echo '[{"Config": "config.json", "RepoTags": ["mixin:1"], "Layers": ["layer.tar"]}]' >manifest.json
	tar -cf ../image.tar manifest.json config.json layer.tar
)
mount -t tmpfs -o size=4m small "$work/small"
"$kontiki" up --quiet --data-dir "$work/cluster" --servers "${SERVERS:-1}" --agents 2 --image "$work/image.tar"
read -r survivor victim < <(kubectl get nodes -o jsonpath='{.items[*].metadata.name}{"\n"}')

kubectl cordon "$victim" >/dev/null
sed -E 's/^( *for:) .*/\1 15s/; /^ *interval: /d; s/^( *-) interval: .*/\1 interval: 5s/' "$rules" >"$work/rules.yaml"
"$kontiki" addon enable prometheus --container-image mixin:1 --interval 5s --rules "$work/rules.yaml" >/dev/null
is_ready() { "$kontiki" addon list | grep -q '^prometheus  *ready'; }
await "Prometheus runs" 90 is_ready
kubectl uncordon "$victim" >/dev/null

# Prints a pod spec that runs a script on the surviving node.
pod() {
	jq -n --arg script "$1" --arg node "$survivor" '{nodeSelector: {"kubernetes.io/hostname": $node}, terminationGracePeriodSeconds: 1, containers: [{
		name: "main", image: "mixin:1", command: ["/bin/busybox", "sh", "-c", $script],
		resources: {requests: {cpu: "10m", memory: "16Mi"}, limits: {cpu: "500m", memory: "64Mi"}}}]}'
}
idle=$(pod "busybox sleep 3600")
jq -n --argjson idle "$idle" --arg node "$survivor" --arg path "$work/small" '
	def workload($kind; $name): {apiVersion: "apps/v1", kind: $kind, metadata: {name: $name},
		spec: {selector: {matchLabels: {app: $name}}, template: {metadata: {labels: {app: $name}}, spec: $idle}}};
	def volume: {storageClassName: "", accessModes: ["ReadWriteOnce"]};
	workload("Deployment"; "web"), workload("ReplicaSet"; "bare"), workload("DaemonSet"; "daemon"), workload("StatefulSet"; "database"),
	{apiVersion: "batch/v1", kind: "Job", metadata: {name: "job"}, spec: {template: {spec: ($idle + {restartPolicy: "Never"})}}},
	{apiVersion: "batch/v1", kind: "CronJob", metadata: {name: "nightly"},
		spec: {schedule: "0 0 1 1 *", jobTemplate: {spec: {template: {spec: ($idle + {restartPolicy: "Never"})}}}}},
	{apiVersion: "v1", kind: "PersistentVolume", metadata: {name: "small"}, spec: (volume + {capacity: {storage: "4Mi"}, local: {path: $path},
		nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: "kubernetes.io/hostname", operator: "In", values: [$node]}]}]}}})},
	{apiVersion: "v1", kind: "PersistentVolumeClaim", metadata: {name: "small"}, spec: (volume + {resources: {requests: {storage: "4Mi"}}})},
	{apiVersion: "v1", kind: "Pod", metadata: {name: "writer"}, spec: ($idle
		| .volumes = [{name: "small", persistentVolumeClaim: {claimName: "small"}}] | .containers[0].volumeMounts = [{name: "small", mountPath: "/small"}])}
	' | kubectl apply -f - >/dev/null
kubectl create job --from=cronjob/nightly tonight >/dev/null

targets_down() { ask targets | jq -r '.data.activeTargets | if length < 17 then "only \(length) targets" else .[] | select(.health != "up") | "\(.scrapeUrl): \(.lastError)" end'; }
await "all targets are up" 60 targets_down

# Several rules may record the same name, so evaluate each rule's own query. Skip the rules that need a node
# exporter pod, that count redirects and server errors, and that cover static pods.
recording() {
	ask rules | jq -r '.data.groups[].rules[] | select(.type == "recording" and .name != "node:node_num_cpu:sum")
		| select(.name == "code_verb:apiserver_request_total:increase1h" and (.query | test("code=~\"[35]")) | not)
		| select(.query | contains("owner_kind=\"Node\"") | not) | "\(.name)\(.labels // {} | tojson) \(.query | @uri)"'
}
# Error budget burn rates have no data until the first server error.
recording | grep -v '^apiserver_request:burnrate' >"$work/empty"
count=$(wc -l <"$work/empty")
[ "$count" -gt 40 ] || { echo "FAILED: only $count recording rules were loaded"; exit 1; }
without_data() {
	local still=$work/still-empty
	while read -r name query; do
		ask "query?query=$query" | jq -e '.data.result[0]' >/dev/null || echo "$name $query"
	done <"$work/empty" >"$still"
	mv "$still" "$work/empty"
	cut -d' ' -f1 "$work/empty"
}
await "$count recording rules have data" 90 without_data
failing() { ask rules | jq -r '.data.groups[].rules[] | select(.health != "ok") | "\(.name): \(.lastError)"'; }
await "all rules can be evaluated" 20 failing
await "no alert fires or is pending on a healthy cluster" 60 values ALERTS alertname

twice() { values 'count by (__name__) (count by (__name__, job) ({job=~"apiserver|kube-scheduler|kube-controller-manager|etcd|kube-state-metrics", __name__!~"up|scrape_.*|rest_client_.*|workqueue_.*|leader_election_.*|.*:.*|ALERTS.*"})) > 1' __name__; }
await "no series of a server is at two of its endpoints" 1 twice
lint_findings() {
	# Dashboards query these names, which promtool also reports for etcd and node exporter.
	local upstream="^node_(memory|netstat)_.*'camelCase'|^etcd_debugging_mvcc_db_compaction_total_duration_milliseconds use base unit"
	local path node=/api/v1/nodes/$survivor/proxy
	for path in /metrics{,/slis,/scheduler,/controller-manager,/etcd,/state} "$node"/metrics{,/cadvisor,/probes,/resource,/node,/proxy,/dns,/ingress}; do
		kubectl get --raw "$path" | promtool check metrics 2>&1 | grep -Ev "$upstream" | sed "s|^|$path: |" || true
	done
}
await "promtool accepts the metrics endpoints" 1 lint_findings
charted() { kubectl get --raw "/kontiki/v1/charts/$1?seconds=3600" | jq -e '.source == "prometheus"' >/dev/null; }
# Data points are aligned to the query step, which is one minute for a one-hour range.
await "the charts come from Prometheus" 90 charted namespaces/default/deployments/web
reaches() {
	local address
	address=$(kubectl -n kube-system get service kontiki-prometheus -o jsonpath='{.spec.clusterIP}')
	kubectl exec writer -- /bin/busybox nc -w 2 "$address" 9090 -e /bin/busybox true 2>/dev/null
}
if reaches; then echo "FAILED: any pod can read Prometheus"; exit 1; fi
kubectl label namespace default kontiki.io/prometheus-client=true >/dev/null
await "only the pods of labelled namespaces reach Prometheus" 20 reaches

pod "exit 1" | jq '{apiVersion: "v1", kind: "Pod", metadata: {name: "crash"}, spec: .}' | kubectl apply -f - >/dev/null
kubectl exec writer -- /bin/busybox dd if=/dev/zero of=/small/fill bs=64k 2>/dev/null || true
kill -KILL "$(cat "$work/cluster/agents/$victim/pid")"
silent() {
	local firing
	firing=$(kubectl get --raw /kontiki/v1/alerts | jq -r '.alerts[] | select(.state == "firing") | "\(.name) \(.labels.persistentvolumeclaim // .labels.pod // .labels.node)"')
	for alert in "$@"; do grep -qx "$alert" <<<"$firing" || echo "$alert"; done
}
await "the right alerts fire" 150 silent "KubePodCrashLooping crash" "KubePersistentVolumeFillingUp small" \
	"KubeNodeNotReady $victim" "KubeNodeUnreachable $victim" "KubeletInstanceUnreachable $victim"
values 'ALERTS{alertstate="firing"}' alertname | paste -sd' '

recording | grep '^apiserver_request:burnrate' >"$work/empty"
kubectl apply -f - >/dev/null <<-END
	apiVersion: admissionregistration.k8s.io/v1
	kind: ValidatingWebhookConfiguration
	metadata: {name: absent}
	webhooks: [{name: absent.example.com, clientConfig: {url: "https://127.0.0.1:1"}, sideEffects: None, admissionReviewVersions: [v1],
	  rules: [{apiGroups: [""], apiVersions: [v1], resources: [resourcequotas], operations: [CREATE]}]}]
END
burning() {
	kubectl create quota "refused-$SECONDS" --hard pods=100 &>/dev/null
	kubectl get --request-timeout 5s --raw '/api/v1/configmaps?resourceVersion=99999999999&resourceVersionMatch=NotOlderThan' &>/dev/null
	without_data
}
await "$(wc -l <"$work/empty") more have data after a read and a write have failed" 90 burning
shown_to_stranger() { kubectl --as stranger get --raw /kontiki/v1/alerts | jq -r '.alerts[].name'; }
await "a user without rights sees none of them" 1 shown_to_stranger

"$kontiki" addon enable prometheus --container-image mixin:1 --storage 1 >/dev/null
retention() { kubectl -n kube-system get deployment kontiki-prometheus -o json | grep -q 'retention.size=8192MB'; }
await "retention follows the volume that exists, not the flag" 1 retention

"$kontiki" addon disable prometheus --delete-data >/dev/null
left() { kubectl get -A all,pvc,configmap,serviceaccount,networkpolicy,role,rolebinding,clusterrole,clusterrolebinding -l app.kubernetes.io/name=kontiki-prometheus -o name; }
await "nothing is left of the add-on" 60 left
