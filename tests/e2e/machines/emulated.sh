#!/usr/bin/env bash
# Tests Kontiki with a distribution's kernel, firewalls, load balancer and registry. Requires root.
# `make nightly PART=emulated` runs it.
#
#   KONTIKI=target/quick/kontiki [CHAPTERS="ufw emulated_node sctp"] [KEEP=1] tests/e2e/machines/emulated.sh [BINARY...]
#
# The arguments are the node's test binaries and the binaries that they start (those outside a `deps`
# directory). Only machine v1 is emulated, because an emulated server times out on a busy host. Server s1 and
# node n1 are always installed. The chapters after `emulated_node` depend on it.
PATIENCE=${PATIENCE:-300}
. "$(dirname "$0")/common.sh"

chapters=${CHAPTERS-ufw firewalld balancer registry ipv6 node_tests emulated_node limits cpu_weights swap huge_pages apparmor sctp clock wireguard power_cut}
binaries=("$@")
vm=$here/vm.sh
export MACHINES_PACKAGES=wireguard-tools,wireguard-go,haproxy,docker-registry,ufw,firewalld

on() {
	if [ "$1" = v1 ]; then "$vm" run v1 bash -euo pipefail -c "$2"; else "$machine" run "$1" bash -euo pipefail -c "$2"; fi
}
machines() { for name in "$MACHINES"/*/{pid,qemu}; do basename "${name%/*}"; done; }
k() { "$machine" run "${server:-s1}" kubectl --kubeconfig /etc/kontiki/kubeconfig "$@"; }
is_ready() { k wait --for condition=Ready --timeout "${patience}s" "$@" >/dev/null; }
field() { k get "$1" --output "jsonpath={$2}"; }
fails() { ! "$@"; }

# NAME ADDRESS
new_machine() {
	"$machine" start "$1" "$2"
	on "$1" "ln -s /host$KONTIKI /usr/bin/kontiki"
}

# NAME [FLAGS]
join() {
	on "$1" "kontiki install --join $(address s1) --token $(on s1 'kontiki token create 2>/dev/null') ${2:-}"
}

# NAME NODE COMMAND [CONTAINER [SPEC]]: runs a pod with one container. CONTAINER and SPEC are additional YAML
# fields.
pod() {
	k apply --filename - >/dev/null <<-END
		{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {app: $1}},
		 spec: {nodeName: $2, terminationGracePeriodSeconds: 1, containers: [{name: main, image: "${image:-tools:1}", command: [sh, -c, "$3"], ${4:-}}], ${5:-}}}
	END
}

# NODE: creates the pod and Service web-NODE, which serve the node's name, a large file and the client's
# address.
web() {
	k create configmap web --dry-run=client --output yaml \
		--from-literal client=$'#!/bin/sh\nprintf "\\r\\n%s\\n" "${HTTP_X_FORWARDED_FOR:-$REMOTE_ADDR}"' | k apply --filename - >/dev/null
	pod "web-$1" "$1" "cd /tmp; echo $1 >index.html; head -c 300000 /dev/zero >large; exec httpd -f -p 80" \
		'volumeMounts: [{name: cgi, mountPath: /tmp/cgi-bin}]' 'volumes: [{name: cgi, configMap: {name: web, defaultMode: 493}}]'
	k expose pod "web-$1" --type NodePort --port 80 >/dev/null
	is_ready "pod/web-$1"
}

# FROM TO: succeeds if the pod on node FROM reaches the pod on node TO by DNS name, with full-size packets.
reaches() { k exec "web-$1" -- sh -c "timeout 10 wget -q -O - http://web-$2/large | wc -c" | grep -qx 300000; }

# NODE...
all_reach_each_other() {
	local from to
	for from; do
		for to; do await "the pod on $from reaches that on $to" reaches "$from" "$to"; done
	done
}

# ---- With the host's kernel

chapter_install() {
	new_machine s1 192.168.50.11
	new_machine n1 192.168.50.21
	on s1 'kontiki install'
	join n1
	web s1
	web n1
	all_reach_each_other s1 n1
}

# NAME START STOP: checks that a firewall on n1 blocks traffic until the command suggested in the agent's log
# has run.
firewall() {
	local advice="journalctl --unit kontiki --output cat | sed -n 's/.*the firewall of $1 .* run: //p' | tail -1"
	on n1 "$2; systemctl restart kontiki"
	await "the agent names $1" prints . on n1 "$advice"
	fails reaches s1 n1 || fail "$1 is not in the way"
	on n1 "$(on n1 "$advice")"
	all_reach_each_other s1 n1
	await "a node port passes $1" prints '^s1' on s1 "curl -sS -m 5 http://$(address n1):$(field service/web-s1 '.spec.ports[0].nodePort')"
	on n1 "$3"
}

chapter_ufw() { firewall ufw 'ufw --force enable' 'ufw --force reset >/dev/null'; }
chapter_firewalld() { firewall firewalld 'systemctl start firewalld' 'systemctl stop firewalld'; }

# HAProxy on s1 fronts the ingress proxy of n1. The host is the client, and spoofs X-Forwarded-For.
chapter_balancer() {
	local ask=("$machine" lan curl -sS -m 5 -H 'X-Forwarded-For: 203.0.113.9') port
	k create ingress web --rule '/*=web-n1:80'
	on s1 'cat >/etc/haproxy/haproxy.cfg; systemctl start haproxy' <<-END
		defaults
		  timeout connect 5s
		  timeout client 5s
		  timeout server 5s
		listen http
		  mode http
		  option forwardfor
		  bind :8000
		  server n1 $(address n1):80
		listen version1
		  bind :8001
		  server n1 $(address n1):80 send-proxy
		listen version2
		  bind :8002
		  server n1 $(address n1):80 send-proxy-v2 check
	END
	await "the pod sees the balancer" prints "^$(address s1)\$" "${ask[@]}" "$(address s1):8000/cgi-bin/client"
	configure n1 "{\"ingressTrustedProxies\": [\"$(address s1)/32\"]}"
	await "the pod sees the client" prints '^192.168.50.1(,|$)' "${ask[@]}" "$(address s1):8000/cgi-bin/client"
	configure n1 "{\"ingressTrustedProxies\": [\"$(address s1)/32\"], \"ingressProxyProtocol\": true}"
	for port in "$(address s1)":800{1,2} "$(address n1)"; do
		await "the pod sees the client through $port" prints '^192.168.50.1(,|$)' "${ask[@]}" "$port/cgi-bin/client"
	done
	on s1 'systemctl stop haproxy'
	k delete ingress web
}

# NODE JSON: gives the agent these settings.
configure() {
	on "$1" 'cat >/etc/agent.json; echo "agent-config: /etc/agent.json" | install -D /dev/stdin /etc/kontiki/config.yaml.d/agent.yaml
		systemctl restart kontiki' <<<"$2"
}

# Runs Docker's registry with signed bearer tokens, like Docker Hub. A credential provider supplies the
# password for the token service.
chapter_registry() {
	local registry
	registry=$(address s1):5000
	on s1 "bash -euo pipefail /host$here/registry.sh $registry"
	on n1 "cp /shared/registry.crt /usr/local/share/ca-certificates && update-ca-certificates >/dev/null && systemctl restart kontiki"
	image=$registry/tools:1 pod anonymous n1 'exec sleep inf'
	await "a pull without credentials is refused" prints '401|nauthorized|credentials' field pod/anonymous .status.containerStatuses
	k create secret docker-registry registry --docker-server "$registry" --docker-username puller --docker-password secret
	image=$registry/tools:1 pod with-secret n1 'exec sleep inf' 'imagePullPolicy: Always' 'imagePullSecrets: [{name: registry}]'
	is_ready pod/with-secret

	on n1 'install -D /dev/stdin /opt/providers/provider' <<-END
		#!/bin/sh
		exec jq '{apiVersion, kind: "CredentialProviderResponse", cacheKeyType: "Image", auth: {(.image): {username: "puller", password: "secret"}}}'
	END
	on n1 'cat >/etc/providers.yaml' <<-END
		{apiVersion: kubelet.config.k8s.io/v1, kind: CredentialProviderConfig,
		 providers: [{name: provider, matchImages: ["$registry"], defaultCacheDuration: 1m, apiVersion: credentialprovider.kubelet.k8s.io/v1}]}
	END
	configure n1 '{"imageCredentialProviderConfig": "/etc/providers.yaml", "imageCredentialProviderBinDir": "/opt/providers"}'
	image=$registry/tools:1 pod with-provider n1 'exec sleep inf' 'imagePullPolicy: Always'
	is_ready pod/with-provider
	k delete pod anonymous with-secret with-provider
}

# A separate IPv6-only cluster. Its machines use IPv4 only to pull images.
chapter_ipv6() {
	local server=s6
	new_machine s6 192.168.50.16
	new_machine n6 192.168.50.26
	on s6 'ip address add fd00:50::16/64 dev eth0 nodad'
	on n6 'ip address add fd00:50::26/64 dev eth0 nodad'
	"$machine" lan ip address add fd00:50::1/64 dev lan nodad
	on s6 'kontiki install --advertise fd00:50::16 --cluster-cidr fd00:10:244::/56 --service-cidr fd00:10:96::/112'
	on n6 "$(on s6 'kontiki token create --print-join-command')"
	expect "the address of n6" fd00:50::26 field node/n6 '.status.addresses[?(@.type=="InternalIP")].address'
	web s6
	web n6
	all_reach_each_other s6 n6
	k create configmap address-pools --namespace kube-system --from-literal default=fd00:50::f0-fd00:50::f3
	k expose pod web-n6 --name pooled --type LoadBalancer --port 80
	await "the Service has an address of the pool" prints '^fd00:50::f[0-3]$' field service/pooled '.status.loadBalancer.ingress[0].ip'
	await "that address answers" prints '^n6' "$machine" lan curl -sS -m 5 "http://[$(field service/pooled '.status.loadBalancer.ingress[0].ip')]"
	"$machine" destroy n6
	"$machine" destroy s6
}

# ---- With Debian's kernel

boot() { [ -e "$MACHINES/v1/qemu" ] || "$vm" start v1 192.168.50.41; }

chapter_node_tests() {
	# Skip two tests that take minutes under emulation: one compresses a gigabyte, the other nests directories
	# deeply. Also skip the connection limit, because idle connections time out before the test reaches it.
	# The crash tests are too slow as well: they restart the runtime hundreds of times.
	local binary failed=() slow=(a_small_archive_cannot_fill_the_disk a_writable_layer_of_any_depth_is_removed
		one_anonymous_client_cannot_take_all_connections crash::)
	((${#binaries[@]})) || fail "name the binaries of the node's tests"
	boot
	on v1 "cd /host && cp --parents ${binaries[*]/#/.} /"
	on v1 'mkfs.ext4 -q -O quota,project /quota.image 64M; mount --mkdir -o loop,prjquota /quota.image /quota'
	for binary in "${binaries[@]}"; do
		[[ $binary = */deps/* ]] || continue
		# Debian's /tmp is a tmpfs, but the tests measure disk usage.
		on v1 "TMPDIR=/var/tmp KONTIKI_TEST_QUOTA_DIR=/quota $binary --test-threads 1 --nocapture ${slow[*]/#/--skip }" || failed+=("$binary")
	done
	((${#failed[@]} == 0)) || fail "tests have failed in ${failed[*]}"
}

chapter_emulated_node() {
	boot
	on v1 "cp /host$KONTIKI /usr/bin/kontiki; for rocksdb in /host/opt/kontiki-rocksdb-*; do ln -sf \$rocksdb /opt; done"
	on v1 'fallocate --length 2G /swap; chmod 600 /swap; mkswap --quiet /swap; swapon /swap; sysctl --quiet vm.nr_hugepages=8
		echo "{\"memorySwap\": {\"swapBehavior\": \"LimitedSwap\"}}" >/etc/agent.json'
	join v1 '--agent-config /etc/agent.json'
	web v1
	all_reach_each_other s1 v1
}

chapter_limits() {
	pod limited v1 'exec sleep inf' 'resources: {limits: {cpu: 500m, memory: 32Mi}}'
	is_ready pod/limited
	expect "the limits" $'50000 100000\n33554432\n1' k exec limited -- sh -c 'cd /sys/fs/cgroup && cat cpu.max memory.max memory.oom.group'
	# With memory.oom.group, the kernel kills the whole container rather than only the offending process.
	k exec limited -- tail /dev/zero || true
	await "the container is killed" prints OOMKilled field pod/limited .status.containerStatuses
	k delete pod limited
}

# One pod of each QoS class competes for the same CPU.
chapter_cpu_weights() {
	local spin="exec taskset 1 sh -c 'while :; do :; done'" name files='' used
	pod guaranteed v1 "$spin" 'resources: {limits: {cpu: 600m, memory: 32Mi}}'
	pod burstable v1 "$spin" 'resources: {requests: {cpu: 200m}}'
	pod besteffort v1 "$spin"
	is_ready pod/{guaranteed,burstable,besteffort}
	for name in guaranteed burstable besteffort; do
		files+=" $(on v1 "find /sys/fs/cgroup -name '*$(field pod/$name .metadata.uid)'")/cpu.stat"
	done
	mapfile -t used < <(on v1 "for pause in 5 0; do sed -n 's/^usage_usec //p' $files; sleep \$pause; done")
	k delete pod guaranteed burstable besteffort
	set -- $((used[3] - used[0])) $((used[4] - used[1])) $((used[5] - used[2]))
	say "microseconds of CPU: $*"
	(($1 > 3 * $2 / 2 && $2 > 3 * $3)) || fail "the CPU is not shared as the pods have asked"
}

chapter_swap() {
	local too_large='dd if=/dev/zero of=/dev/null bs=72M count=1'
	pod swapping v1 "$too_large" 'resources: {requests: {memory: 60Mi}, limits: {memory: 64Mi}}' 'restartPolicy: Never'
	pod not-swapping v1 "$too_large" 'resources: {limits: {memory: 64Mi}}' 'restartPolicy: Never'
	await "the pod that may swap ends" prints '"reason":"Completed"' field pod/swapping .status.containerStatuses
	await "the other is killed" prints OOMKilled field pod/not-swapping .status.containerStatuses
	k delete pod swapping not-swapping
}

chapter_huge_pages() {
	expect "the node's huge pages" 16Mi field node/v1 .status.allocatable.hugepages-2Mi
	pod huge v1 'exec sleep inf' 'resources: {limits: {memory: 32Mi, hugepages-2Mi: 4Mi}}, volumeMounts: [{name: huge, mountPath: /huge}]' \
		'volumes: [{name: huge, emptyDir: {medium: HugePages}}]'
	is_ready pod/huge
	k exec huge -- fallocate -l 4194304 /huge/granted
	prints 'No space' k exec huge -- fallocate -l 2097152 /huge/more || fail "the pod got more huge pages than its limit"
	k delete pod huge
}

chapter_apparmor() {
	local may_mount='capabilities: {add: [SYS_ADMIN]}'
	on v1 'apparmor_parser --replace' <<<'profile no-tmp flags=(attach_disconnected) { file, signal, deny /tmp/** w, }'
	pod confined v1 'exec sleep inf' "securityContext: {$may_mount}"
	pod unconfined v1 'exec sleep inf' "securityContext: {$may_mount, appArmorProfile: {type: Unconfined}}"
	pod local v1 'exec sleep inf' 'securityContext: {appArmorProfile: {type: Localhost, localhostProfile: no-tmp}}'
	is_ready pod/{confined,unconfined,local}
	expect "the profile" 'kontiki-default (enforce)' k exec confined -- cat /proc/1/attr/current
	k exec unconfined -- mount -t tmpfs tmpfs /tmp
	prints 'denied' k exec confined -- mount -t tmpfs tmpfs /tmp || fail "the default profile allows a mount"
	prints 'denied' k exec local -- touch /tmp/file || fail "the node's profile allows what it denies"
	k delete pod confined unconfined local
}

chapter_sctp() {
	local ask=(k exec web-v1 -- socat -u 'SCTP4-CONNECT:sctp:7,connect-timeout=5' -) allowed
	on v1 'modprobe sctp'
	pod sctp v1 "exec socat SCTP4-LISTEN:7000,fork 'SYSTEM:echo associated; sleep 1'"
	k expose pod sctp --protocol SCTP --port 7 --target-port 7000
	await "the Service answers" prints '^associated' "${ask[@]}"
	for allowed in TCP:'timed out' SCTP:'^associated'; do
		k apply --filename - <<-END
			{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: sctp},
			 spec: {podSelector: {matchLabels: {app: sctp}}, ingress: [{ports: [{protocol: ${allowed%:*}, port: 7000}]}]}}
		END
		await "a policy for ${allowed%:*} holds" prints "${allowed#*:}" "${ask[@]}"
	done
	k delete pod/sctp service/sctp networkpolicy/sctp
}

chapter_clock() {
	local since
	pod crashing v1 'until [ -e /tmp/end ]; do sleep 1; done' 'readinessProbe: {exec: {command: ["true"]}, initialDelaySeconds: 1, timeoutSeconds: 10}'
	is_ready pod/crashing
	since=$(field node/v1 '.status.conditions[?(@.type=="Ready")].lastTransitionTime')
	on v1 'date --set "-30 minutes"'
	k exec crashing -- touch /tmp/end
	await "the container restarts" prints '^1$' field pod/crashing '.status.containerStatuses[0].restartCount'
	is_ready pod/crashing
	k delete pod crashing
	# Wait longer than the node Lease grace period.
	sleep 45
	expect "the node is ready since" "$since" field node/v1 '.status.conditions[?(@.type=="Ready")].lastTransitionTime'
	on v1 'date --set "+30 minutes"'
}

# Switches the running cluster to WireGuard, then joins a node behind NAT. v1 has kernel support; the other
# machines may need wireguard-go.
chapter_wireguard() {
	local name nodes tun='mkdir -p /dev/net; [ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200'
	for name in $(machines); do
		on "$name" "$tun; echo 'pod-encryption: wireguard' >>/etc/kontiki/config.yaml; systemctl restart kontiki"
	done
	new_machine n2 192.168.60.22
	on n2 "$tun"
	join n2
	web n2
	mapfile -t nodes < <(machines)
	all_reach_each_other "${nodes[@]}"

	"$machine" lan nft -f - <<-END
		table bridge listener {
			counter plain {}
			counter encrypted {}
			chain forward {
				type filter hook forward priority 0
				ip saddr 10.244.0.0/16 counter name plain
				ip daddr 10.244.0.0/16 counter name plain
				udp dport 4789 counter name plain
				udp dport 51822 counter name encrypted
			}
		}
	END
	all_reach_each_other "${nodes[@]}"
	for name in "${nodes[@]}"; do
		expect "the pod behind NAT, from the machine $name" n2 on "$name" "curl -sS -m 10 http://$(field service/web-n2 .spec.clusterIP)"
		expect "the node port of $name" n1 on n2 "curl -sS -m 10 http://$(address "$name"):$(field service/web-n1 '.spec.ports[0].nodePort')"
	done
	expect "the client's address" "[::ffff:$(field pod/web-n2 .status.podIP)]" k exec web-n2 -- wget -q -O - http://web-n1/cgi-bin/client
	# Without the device, traffic fails closed until the agent recreates it.
	on n1 'ip link delete kontiki-wg'
	all_reach_each_other n1 s1
	prints 'packets 0 ' "$machine" lan nft list counter bridge listener plain || fail "packets of pods were not encrypted"
	prints 'packets [1-9]' "$machine" lan nft list counter bridge listener encrypted || fail "the listener has seen nothing"
}

# Cuts the power just after a pod has started, while much of its state is only in the page cache.
chapter_power_cut() {
	pod survivor v1 'exec redis-server'
	is_ready pod/survivor
	"$vm" cut v1
	"$vm" start v1
	await "the pod runs again" prints PONG k exec survivor -- redis-cli ping
	is_ready node/v1
	all_reach_each_other s1 v1
}

"$vm" image >/dev/null
# Disable these services at boot. The chapters start them on demand.
rm -f "$("$machine" root $MACHINES_PACKAGES)"/etc/systemd/system/multi-user.target.wants/{haproxy,docker-registry,firewalld}.service
begin 10800
for chapter in install $chapters; do
	say "==== $chapter"
	"chapter_$chapter"
done
say "passed: install $chapters"
