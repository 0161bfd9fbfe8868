# Commands for cases that control the real node, which is named `node`, or use fake nodes.

# Stops the agent or the kubelet. Containers keep running. The default settings return when the case ends.
stop_node() {
	[ -n "${has_stopped_node:-}" ] || at_end 'unset NODE_API; restart_node'
	has_stopped_node=true
	[ ! -e /run/node/pid ] || kill "$(cat /run/node/pid)"
	within 60 "the node's exit" accepted outcome test ! -e /run/node/pid
}

# [JSON]: starts the node with these additional keys in its KubeletConfiguration or its Kontiki settings, and
# waits until it has renewed its lease and is ready.
start_node() {
	local before server=${NODE_API:-$API}
	before=$(node_lease)
	kubeconfig /run/node/client "$server"
	jq --argjson more "${1:-{\}}" --arg server "$server" '. * $more | if .servers then .servers = [$server] else . end' \
		/run/node/defaults.json >/run/node/config.json
	echo >/run/node/start
	within 60 "a new lease of the node" "!($before)" node_lease
	within 60 "the node's readiness" accepted outcome node_is_ready
}

# [JSON]
restart_node() {
	stop_node
	start_node "$@"
}

# Kills the agent or the kubelet a second after the first container has started, and starts it again with the same
# settings.
interrupt_node() {
	within 120 "a running container" accepted outcome grep -qE 'started|phase=Running' "$OUT/timeline"
	sleep 1
	kill -KILL "$(cat /run/node/pid)"
	within 60 "the node's exit" accepted outcome test ! -e /run/node/pid
	mark node restarted
	echo >/run/node/start
}

node_lease() {
	api /apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/node | jq -r .spec.renewTime
}

# SECONDS: waits until the node has run for this long.
wait_for_node_age() {
	until [ "$(ps -o etimes= -p "$(cat /run/node/pid)")" -gt "$1" ]; do sleep 1; done
}

# Gives the pods of earlier cases some time to terminate.
wait_for_empty_node() {
	local deadline=$((SECONDS + 20))
	while [[ $(api /api/v1/pods?fieldSelector=spec.nodeName=node) == *parity/subject* ]] && [ $SECONDS -lt $deadline ]; do sleep 0.5; done
}

# RESOURCE SECONDS: from the next `start_node`, the node's lists and watches of a resource are delayed. Each one
# adds a line to delayed.log.
delay_node_requests() {
	NODE_API=https://192.0.2.1:6444
	python delay.py 6444 "$@" >"$OUT/delayed.log" 2>"$OUT/proxy.log" &
	within 10 "the proxy's port" 'LISTEN*' ss -Htln sport 6444
}

# SECONDS: registers the CSI driver $NS on the node. It takes this long to unpublish a volume.
csi_driver() {
	python csi.py "$NS" "$1" 2>"$OUT/csi.log" &
	at_end wait_for_empty_node
	create <<<"{apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: $NS}, spec: {attachRequired: false}}"
	within 30 "the drivers of the node" "*$NS*" field csinode/node '.spec.drivers[*].name'
}

# Removes the real node from the cluster until the case ends.
without_node() {
	stop_node
	# The node must get the same pod CIDRs again.
	kubectl get node node --output json | jq '{apiVersion, kind, metadata: {name: "node"}, spec: .spec | {podCIDR, podCIDRs}}' >"$OUT/node.json"
	at_end "kubectl create --filename $OUT/node.json"
	kubectl delete node node >/dev/null
}

# NAME [PODS]: creates a Node that stays ready, but runs nothing. The name must contain $NS. From now on, pods
# are scheduled to the fake nodes of this case.
fake_node() {
	local resources="{cpu: 4, memory: 8Gi, pods: ${2:-110}}"
	export HAS_FAKE_NODES=true
	create <<-END
		{apiVersion: v1, kind: Node, metadata: {name: $1, labels: {parity/case: $NS, kubernetes.io/hostname: $1}},
		status: {capacity: $resources, allocatable: $resources}}
	END
	heartbeat "$1"
	while sleep 10 && heartbeat "$1"; do :; done &
	within 30 "the taints of $1" '' field "node/$1" .spec.taints
}

heartbeat() {
	api "/api/v1/nodes/$1/status" --request PATCH --header 'Content-Type: application/strategic-merge-patch+json' --output /dev/null \
		--data "{\"status\": {\"conditions\": [{\"type\": \"Ready\", \"status\": \"True\", \"lastHeartbeatTime\": \"$(date -u +%FT%TZ)\"}]}}"
}
