# Starts the components of a cluster inside the namespaces of side.sh. Kontiki and upstream get the same
# addresses, paths and identities, so that a case does not need to know which one it runs on.

export PKI=/var/lib/cluster/pki KUBECONFIG=/run/admin.kubeconfig
API=https://192.0.2.1:6443
NODE_IPS=192.0.2.1 POD_CIDRS=10.244.0.0/16 SERVICE_CIDRS=10.96.0.0/16
# Features that are on in the Kubernetes version that Kontiki serves, but off in the packaged one.
GATES=ContainerRestartRules=true,EnvFiles=true,HostnameOverride=true,DeploymentReplicaSetTerminatingReplicas=true
TOOLS=$(realpath -m "${KONTIKI_PEERS:-/run/none/usr/bin}/../..")
PATH=${KONTIKI_REFERENCE:+$KONTIKI_REFERENCE:}$TOOLS/reference/bin:$TOOLS/containerd/usr/bin:$TOOLS/usr/sbin:$TOOLS/usr/bin:$PATH:/usr/sbin:/sbin

die() {
	echo "$*" >&2
	exit 1
}

# NAME COMMAND...: runs the command in the background, with its output in $LOGS/NAME.log.
daemon() {
	command -v "$2" >/dev/null || die "$2 is missing: see tests/parity/README.md"
	"${@:2}" >>"$LOGS/$1.log" 2>&1 &
}

# NAME COMMAND...: waits until the command succeeds, which shows that the latest daemon has started.
started() {
	local deadline=$((SECONDS + 180))
	until "${@:2}" >/dev/null 2>&1; do
		kill -0 $! 2>/dev/null && [ $SECONDS -lt $deadline ] || die "$1 did not start:"$'\n'"$(tail -n 20 "$LOGS/$1.log")"
		sleep 0.3
	done
}

# PATH [CURL_OPTION...]: sends a request to the API as the administrator.
api() {
	curl --silent --fail --max-time 10 --cacert $PKI/ca.crt --cert /run/admin.crt --key /run/admin.key "${@:2}" "$API$1"
}

new_key() {
	openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1"
}

new_ca() {
	mkdir -p $PKI
	new_key $PKI/ca.key
	openssl req -x509 -key $PKI/ca.key -subj /CN=reference -days 365 -addext keyUsage=keyCertSign,digitalSignature -out $PKI/ca.crt
}

# PREFIX SUBJECT [ALTERNATIVE_NAMES]: writes PREFIX.key, and PREFIX.crt signed by the cluster CA.
issue() {
	new_key "$1.key"
	openssl req -x509 -key "$1.key" -subj "$2" -CA $PKI/ca.crt -CAkey $PKI/ca.key -days 365 -out "$1.crt" -config /dev/null \
		-addext extendedKeyUsage=clientAuth${3:+,serverAuth} ${3:+-addext "subjectAltName=$3"}
}

# PREFIX [SERVER]: writes PREFIX.kubeconfig for the certificate PREFIX.crt.
kubeconfig() {
	cat >"$1.kubeconfig" <<-END
		apiVersion: v1
		kind: Config
		current-context: a
		contexts: [{name: a, context: {cluster: a, user: a}}]
		clusters: [{name: a, cluster: {server: "${2:-$API}", certificate-authority: $PKI/ca.crt}}]
		users: [{name: a, user: {client-certificate: $1.crt, client-key: $1.key}}]
	END
}

# PREFIX SUBJECT
user() {
	issue "$1" "$2"
	kubeconfig "$1"
}

dual_stack() {
	NODE_IPS+=,2001:db8::1 POD_CIDRS+=,fd00:10:244::/56 SERVICE_CIDRS+=,fd00:10:96::/112
	echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
	ip address add 2001:db8::1/64 dev eth0 nodad
	ip route add default via 2001:db8::fe
}

# FLAG...
kontiki_server() {
	# Installed machines limit the malloc arenas in the same way.
	MALLOC_ARENA_MAX=2 daemon server "$KONTIKI" server --data-dir /var/lib/cluster --advertise 192.0.2.1 \
		--cluster-cidr $POD_CIDRS --service-cidr $SERVICE_CIDRS "$@"
	started server curl --silent --fail --insecure $API/readyz
	user /run/admin /O=system:masters/CN=admin
}

upstream_api_server() {
	openssl genrsa -out /run/sa.key 2048
	issue /run/server /CN=kube-apiserver IP:192.0.2.1,IP:127.0.0.1,IP:10.96.0.1,DNS:kubernetes.default.svc
	user /run/admin /O=system:masters/CN=admin

	daemon etcd etcd --data-dir /var/lib/etcd
	started etcd curl --silent --fail http://127.0.0.1:2379/health
	daemon kube-apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.1 \
		--tls-cert-file /run/server.crt --tls-private-key-file /run/server.key --client-ca-file $PKI/ca.crt \
		--kubelet-client-certificate /run/admin.crt --kubelet-client-key /run/admin.key \
		--service-account-key-file /run/sa.key --service-account-signing-key-file /run/sa.key \
		--service-account-issuer https://kubernetes.default.svc.cluster.local --service-cluster-ip-range $SERVICE_CIDRS \
		--authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction --allow-privileged --feature-gates $GATES
	started kube-apiserver api /readyz
}

upstream_control_plane() {
	new_ca
	upstream_api_server
	# Client-side throttling would only make cases slower.
	local common=(--secure-port 0 --leader-elect=false --kube-api-qps 1000 --kube-api-burst 1000 --feature-gates "$GATES")
	user /run/scheduler /CN=system:kube-scheduler
	daemon kube-scheduler kube-scheduler --kubeconfig /run/scheduler.kubeconfig "${common[@]}"
	user /run/controllers /CN=system:kube-controller-manager
	daemon kube-controller-manager kube-controller-manager --kubeconfig /run/controllers.kubeconfig "${common[@]}" \
		--use-service-account-credentials --root-ca-file $PKI/ca.crt --service-account-private-key-file /run/sa.key \
		--cluster-signing-cert-file $PKI/ca.crt --cluster-signing-key-file $PKI/ca.key --flex-volume-plugin-dir /run/volume-plugins \
		--allocate-node-cidrs --cluster-cidr $POD_CIDRS --service-cluster-ip-range $SERVICE_CIDRS
	started kube-controller-manager api /api/v1/namespaces/default/serviceaccounts/default
}

# COMMAND...: runs the node's main process, and runs it again for each line that is written to /run/node/start.
# It is therefore never the child of a case. Its settings are /run/node/config.json, initially the standard input.
supervise_node() {
	mkdir /run/node
	tee /run/node/defaults.json >/run/node/config.json
	cp $PKI/ca.crt /run/node
	user /run/node/client /O=system:nodes/CN=system:node:node
	issue /run/node/server /O=system:nodes/CN=system:node:node "DNS:node,IP:${NODE_IPS//,/,IP:}"
	mkfifo /run/node/start
	command -v "$1" >/dev/null || die "$1 is missing: see tests/parity/README.md"
	while :; do
		daemon node "$@"
		echo $! >/run/node/pid
		wait $! || true
		rm /run/node/pid
		read -r </run/node/start
	done &
	started node node_is_ready
}

node_is_ready() {
	local node
	node=$(api /api/v1/nodes/node?pretty=false) &&
		[[ $node == *'"KubeletReady"'* && ! $node =~ node.kubernetes.io/(not-ready|unreachable) ]]
}

# DISABLED_COMPONENT...
kontiki_agent() {
	local disabled secondary=null
	printf -v disabled '"%s",' "$@"
	[[ $NODE_IPS != *,* ]] || secondary=\"${NODE_IPS#*,}\"
	MALLOC_ARENA_MAX=2 supervise_node "$KONTIKI" agent --config /run/node/config.json --pki-dir /run/node \
		--cluster-cidr $POD_CIDRS --service-cidr $SERVICE_CIDRS <<-END
			{"name": "node", "address": "192.0.2.1", "secondaryAddress": $secondary, "servers": ["$API"],
			"dataDir": "/var/lib/agent", "disable": [${disabled%,}], "shutdownGracePeriodSeconds": 0}
		END
}

upstream_node() {
	local ranges='[{"subnet": "10.244.0.0/24"}]' routes='{"dst": "0.0.0.0/0"}'
	[[ $NODE_IPS != *,* ]] || ranges+=', [{"subnet": "fd00:10:244::/64"}]' routes+=', {"dst": "::/0"}'
	mkdir -p /etc/cni/net.d
	cat >/etc/cni/net.d/pods.conflist <<-END
		{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "ranges": [$ranges], "routes": [$routes]}}]}
	END
	# Unprivileged ports and ICMP are enabled in k3s, and by default since containerd 2.0.
	cat >/run/containerd.toml <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost:5000/default:1"
		restrict_oom_score_adj = true
		enable_unprivileged_ports = true
		enable_unprivileged_icmp = true
		cni.bin_dir = "$TOOLS/containerd/usr/lib/cni"
	END
	daemon containerd containerd --config /run/containerd.toml
	started containerd test -S /run/containerd/containerd.sock
	# Garbage collection counts a container that has not started yet as dead. With the default of one, it could
	# remove the previous instance during a restart, and `lastState` with it.
	supervise_node kubelet --config /run/node/config.json --kubeconfig /run/node/client.kubeconfig --node-ip $NODE_IPS \
		--feature-gates $GATES --maximum-dead-containers-per-container 2 <<-END
			{"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
			"tlsCertFile": "/run/node/server.crt", "tlsPrivateKeyFile": "/run/node/server.key",
			"authentication": {"x509": {"clientCAFile": "/run/node/ca.crt"}},
			"clusterDNS": ["10.96.0.10"], "clusterDomain": "cluster.local", "failSwapOn": false,
			"protectKernelDefaults": true, "makeIPTablesUtilChains": false, "oomScoreAdj": 0, "podPidsLimit": 16384,
			"registryPullQPS": 0, "volumePluginDir": "/run/volume-plugins"}
		END
}

kube_proxy() {
	user /run/proxy /CN=system:kube-proxy
	# The size of the connection tracking table belongs to the host.
	daemon kube-proxy kube-proxy --kubeconfig /run/proxy.kubeconfig --proxy-mode nftables --cluster-cidr $POD_CIDRS \
		--conntrack-max-per-core 0 --oom-score-adj 0
	started kube-proxy curl --silent --fail http://192.0.2.1:10256/healthz
}

# CONTROLLERS ADDITIONAL_UPSTREAM_CONTROLLERS [UPSTREAM_FLAG...]: starts two Kontiki servers without nodes, on ports 6001
# and 6002. In the first one, kube-controller-manager replaces the controllers. They share a PID namespace, in which
# the comparison detects that both are idle.
controller_pair() {
	local common=(--token-auth-file /run/tokens --audit-log-path /dev/null --backup-interval 0 --cluster-cidr "$POD_CIDRS"
		--service-cidr "$SERVICE_CIDRS" --disable 'ingress,servicelb,local-storage,dns,history,monitoring,console')
	echo token,test,test,system:masters >/run/tokens

	daemon reference "$KONTIKI" server --data-dir /var/lib/cluster --listen 127.0.0.1:6001 --no-plugins "${common[@]}"
	started reference curl --silent --fail --insecure https://127.0.0.1:6001/readyz
	API=https://127.0.0.1:6001 user /run/admin /O=system:masters/CN=admin
	# Client-side throttling would make a busy controller look idle.
	GOGC=400 daemon kube-controller-manager kube-controller-manager --kubeconfig $KUBECONFIG --secure-port 0 --leader-elect=false \
		--controllers "$1,$2" --kube-api-qps 10000 --kube-api-burst 10000 \
		--feature-gates $GATES --pvclaimbinder-sync-period 3s --flex-volume-plugin-dir /run/volume-plugins \
		--root-ca-file $PKI/ca.crt --service-account-private-key-file $PKI/sa.key "${@:3}"
	daemon ours "$KONTIKI" server --data-dir /var/lib/ours --listen 127.0.0.1:6002 --controllers "$1" "${common[@]}"
	started ours curl --silent --fail --insecure https://127.0.0.1:6002/readyz
}

seeded_controllers() {
	local controllers=deployment,replicaset,replicationcontroller,daemonset,statefulset,job,ttl-after-finished,cronjob,disruption
	controllers+=,endpointslice,endpointslicemirroring,garbagecollector,resourcequota,ttl,clusterrole-aggregation
	controllers+=,serviceaccount,serviceaccount-token,root-ca-cert-publisher,resource-claim-controller
	controllers+=,persistentvolume-binder,ephemeral-volume,pvc-protection,pv-protection
	# Our EndpointSlice controller also writes Endpoints.
	controller_pair $controllers endpoint
}

scripted_controllers() {
	local controllers=namespace,podgc,horizontalpodautoscaling,nodelifecycle,nodeipam,service-cidr-controller
	controllers+=,persistentvolume-binder,attachdetach,persistentvolume-expander,volumeattributesclass-protection-controller
	controllers+=,csrapproving,csrsigning,bootstrapsigner,tokencleaner
	dual_stack
	# Our node lifecycle controller also evicts pods.
	controller_pair $controllers taint-eviction-controller --node-monitor-grace-period 40s \
		--allocate-node-cidrs --cluster-cidr $POD_CIDRS --service-cluster-ip-range $SERVICE_CIDRS \
		--cluster-signing-cert-file $PKI/ca.crt --cluster-signing-key-file $PKI/ca.key
}

# Starts a Kontiki server on port 6002, and kube-apiserver with the same CA. Neither has controllers.
api_server_pair() {
	dual_stack
	daemon ours "$KONTIKI" server --data-dir /var/lib/cluster --listen 192.0.2.1:6002 --advertise 192.0.2.1 --no-plugins \
		--cluster-cidr $POD_CIDRS --service-cidr $SERVICE_CIDRS --audit-log-path /dev/null --backup-interval 0 \
		--disable ingress,servicelb,local-storage,dns,history,monitoring,console
	started ours curl --silent --fail --insecure https://192.0.2.1:6002/readyz
	upstream_api_server
}
