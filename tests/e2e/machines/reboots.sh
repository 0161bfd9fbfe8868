#!/usr/bin/env bash
# Reboots three servers in turn, without and with a drain. No request to a replicated application may fail, and
# no pod may be left behind. Requires root.
#
#   KONTIKI=target/quick/kontiki [ROUNDS="plain drain"] [KEEP=1] tests/e2e/machines/reboots.sh
. "$(dirname "$0")/common.sh"

servers=(s1 s2 s3) observer=s1

k() { "$machine" run $observer kubectl --kubeconfig /etc/kontiki/kubeconfig --request-timeout 20s "$@"; }
describe() { k get nodes,pods --output wide; }
boot() { "$machine" start "$1" "192.168.50.1${1#s}"; }

install_cluster() {
	local name flags=''
	for name in "${servers[@]}"; do
		boot "$name"
		# Debian's unattended-upgrades package installs this file.
		on "$name" 'install -D -m 644 <(cat) /usr/lib/systemd/logind.conf.d/unattended-upgrades-logind-maxdelay.conf' \
			<<<$'[Login]\nInhibitDelayMaxSec=30'
		on "$name" "/host$KONTIKI install $flags"
		flags=${flags:-"--server --join $(address s1) --token $(on s1 'kontiki token create --server')"}
	done
	# The site stops as soon as it is signaled. Its replacements tolerate a node that is shutting down.
	k apply --validate=false --filename - <<-END
		---
		{apiVersion: apps/v1, kind: Deployment, metadata: {name: site}, spec: {replicas: 3, selector: {matchLabels: {app: site}},
		  template: {metadata: {labels: {app: site}}, spec: {tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists}],
		    affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [
		      {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: site}}}]}},
		    containers: [{name: web, image: "tools:1", readinessProbe: {httpGet: {port: 80}, periodSeconds: 2, timeoutSeconds: 5},
		      command: [sh, -c, "trap exit TERM; echo ok >/tmp/index.html; httpd -f -h /tmp & wait"]}]}}}}
		---
		{apiVersion: v1, kind: Service, metadata: {name: site}, spec: {type: NodePort, selector: {app: site}, ports: [{port: 80, nodePort: 30080}]}}
		---
		{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: site}, spec: {defaultBackend: {service: {name: site, port: {number: 80}}}}}
	END
}

is_settled() {
	expect "the pods" 'Running true,Running true,Running true,' k get pods --output \
		'jsonpath={range .items[*]}{.status.phase}{.status.reason}{.metadata.deletionTimestamp} {..ready},{end}'
}

has_few_pods() {
	local count
	count=$(k get pods --no-headers | wc -l) && ((count <= 12))
}

# Requests the site through the observer's Ingress and node port.
request() { on $observer "curl -sSf --fail-early --max-time 10 http://$(address $observer):{80,30080}/"; }

# NAME ROUND
reboot_under_load() {
	local port log=$MACHINES/shared/requests
	if [ "$1" = s1 ]; then observer=s2; else observer=s1; fi
	await "the site responds" request
	await "$1 delays shutdowns" prints kontiki on "$1" 'systemd-inhibit --list'
	expect "logind's limit" 't 40000000' on "$1" \
		'busctl get-property org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager InhibitDelayMaxUSec'
	: >"$log"
	for port in 80 30080; do
		on $observer "systemd-run --quiet --unit load-$port --property StandardOutput=append:/shared/requests \
			curl -sSfN --max-time 10 --rate 10/s 'http://$(address $observer):$port/?[1-100000]'"
	done
	[ "$2" = plain ] || k drain "$1" --ignore-daemonsets --timeout "${patience}s"
	# The shutdown may kill the command.
	on "$1" 'systemctl reboot' || true
	await "$1 has shut down" test ! -e "$MACHINES/$1/pid"
	await "few pods were rejected" has_few_pods
	boot "$1"
	await "$1 is schedulable" k uncordon "$1"
	await "only the replicas remain" is_settled
	on $observer 'systemctl stop load-80 load-30080'
	! grep -vx ok "$log" || fail "requests failed while $1 rebooted"
	grep -qx ok "$log" || fail "no request was sent"
	say "$2 reboot of $1: $(wc -l <"$log") requests succeeded"
}

begin 2400
install_cluster
for round in ${ROUNDS:-plain drain}; do
	if [ "$round" = drain ]; then
		# As in Kubernetes, a deleted pod is signaled at once, so it needs a hook to outlast its endpoints.
		k patch deployment site --patch '{"spec": {"strategy": {"rollingUpdate": {"maxUnavailable": 3}},
			"template": {"spec": {"containers": [{"name": "web", "lifecycle": {"preStop": {"sleep": {"seconds": 3}}}}]}}}}'
	fi
	await "the site is rolled out" k rollout status deployment site --timeout 10s
	await "the site runs" is_settled
	for name in "${servers[@]}"; do reboot_under_load "$name" "$round"; done
done
say passed
