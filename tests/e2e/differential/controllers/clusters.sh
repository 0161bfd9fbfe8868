#!/usr/bin/env bash
# `clusters.sh COMMAND...` runs COMMAND alongside two Kontiki servers without nodes. In one of them,
# kube-controller-manager replaces the controllers. The caller provides new PID, network and mount namespaces.
# Logs are written to $LOGS.
set -euo pipefail
[ $$ = 1 ]
mount -t tmpfs -o size=4g tmpfs /run
ip link set lo up
unset {http,https}_proxy {HTTP,HTTPS}_PROXY
echo token,test,test,system:masters >/run/tokens

controllers=deployment,replicaset,replicationcontroller,daemonset,statefulset,job,cronjob,disruption
controllers+=,endpointslice,endpointslicemirroring,garbagecollector,resourcequota,ttl,clusterrole-aggregation
controllers+=,serviceaccount,serviceaccount-token,root-ca-cert-publisher,resource-claim-controller
controllers+=,persistentvolume-binder,ephemeral-volume,pvc-protection,pv-protection

# SIDE PORT FLAG...
server() {
	"$KONTIKI" server --data-dir "/run/$1" --listen "127.0.0.1:$2" --token-auth-file /run/tokens --audit-log-path /dev/null \
		--backup-interval 0 --disable ingress,servicelb,local-storage,dns,history,monitoring,console "${@:3}" >"$LOGS/$1.log" 2>&1 &
	timeout 120 sh -c "until curl --silent --fail --insecure --output /dev/null https://127.0.0.1:$2/readyz; do sleep 0.5; done"
}
server reference 6001 --no-plugins
cat >/run/kubeconfig <<END
current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: "https://127.0.0.1:6001", insecure-skip-tls-verify: true}}]
users: [{name: a, user: {token: token}}]
END
# Our EndpointSlice and Job controllers include the two additional ones. Client-side throttling would make a busy
# controller look idle.
GOGC=400 "$KONTIKI_PEERS/kube-controller-manager" --kubeconfig /run/kubeconfig --secure-port 0 --leader-elect=false \
	--controllers $controllers,endpoint,ttl-after-finished --kube-api-qps 10000 --kube-api-burst 10000 \
	--feature-gates DeploymentReplicaSetTerminatingReplicas=true --pvclaimbinder-sync-period 3s \
	--root-ca-file /run/reference/pki/ca.crt --service-account-private-key-file /run/reference/pki/sa.key \
	--flex-volume-plugin-dir /run/volume-plugins >"$LOGS/kube-controller-manager.log" 2>&1 &
server ours 6002 --controllers $controllers
"$@"
