# A cluster of separate processes: a store, an API server, a scheduler, controllers, and a node with containerd.
. "$(dirname "$0")/common.sh"

settings server generic.json <<END
{"dataDir": "generic", "apis": "Generic", "listen": "127.0.0.1:6444"}
END
start generic kontiki server --config generic.json
await_api generic https://127.0.0.1:6444
kubectl create configmap a
refuses 'resource type' kubectl get pods
prints garbagecollector kubectl get --raw /healthz/plugins
stop generic

settings server no-plugins.json <<END
{"dataDir": "generic", "apis": "Generic", "listen": "127.0.0.1:6444", "plugins": false}
END
start generic kontiki server --config no-plugins.json
await_api generic https://127.0.0.1:6444
lacks garbagecollector kubectl get --raw /healthz/plugins
stop generic
start generic kontiki server --config generic.json --no-plugins
await_api generic https://127.0.0.1:6444
lacks garbagecollector kubectl get --raw /healthz/plugins
stop generic

settings server admission.json <<END
{"dataDir": "admission", "listen": "127.0.0.1:6445", "enabledAdmissionPlugins": ["DenyServiceExternalIPs"]}
END
start admission kontiki server --config admission.json --enable-admission-plugins NodeRestriction,AlwaysPullImages
await_api admission https://127.0.0.1:6445
await kubectl run pulled --image a:1
prints Always field pod/pulled '.spec.containers[0].imagePullPolicy'
refuses 'external IPs' kubectl expose pod pulled --port 80 --external-ip 192.0.2.77
stop admission

start store kontiki store --listen-client-urls http://127.0.0.1:2379,http://192.0.2.1:2379
settings server server.json <<END
{"dataDir": "server", "advertise": "192.0.2.1", "etcdServers": ["http://127.0.0.1:2379"], "scheduler": false, "controllers": false}
END
start server kontiki server --config server.json
await_api server
prints /namespaces/default kontiki store get / --prefix --keys-only

echo '{apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration}' >scheduler.yaml
for role in scheduler controller-manager; do
	kontiki kubeconfig --data-dir server --user system:kube-$role >$role.kubeconfig
	for part in certificate key; do
		kubectl --kubeconfig $role.kubeconfig config view --raw -o "jsonpath={..client-$part-data}" | base64 -d >$role.$part
	done
	settings roles $role.json <<-END
		{
			"name": "separate", "servers": ["https://192.0.2.1:6443"], "ca": "server/pki/ca.crt", "key": "$role.key",
			"certificate": "$role.certificate", "schedulerConfig": "scheduler.yaml", "cloudProvider": "external",
			"cluster": {
				"clusterCidr": "10.244.128.0/17", "leadershipS": 20, "nodeGraceS": 90, "localVolumeGraceS": 60,
				"nodeEviction": {"rate": 1, "secondaryRate": 1, "largeClusterSizeThreshold": 1, "unhealthyZoneThreshold": 0}
			}
		}
	END
done
start scheduler kontiki-scheduler --config scheduler.json
start controllers kontiki-controllers --config controller-manager.json

install_cni
PATH=$KONTIKI_PEERS/../../containerd/usr/bin:$KONTIKI_PEERS/../sbin:$PATH
cat >containerd.toml <<END
version = 2
root = "/run/containerd-root"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "example.test/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "/opt/cni/bin"
END
start containerd containerd --config containerd.toml
await ctr -n k8s.io images import images/hello.tar
tar -chf layer.tar -C /bin busybox
cat >pause.json <<END
{"os": "linux", "architecture": "$(uname -m)", "config": {"Entrypoint": ["/busybox", "sleep", "1d"]},
	"rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c 1-64)"]}}
END
echo '[{"Config": "pause.json", "RepoTags": ["example.test/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf pause.tar manifest.json pause.json layer.tar
ctr -n k8s.io images import pause.tar
kontiki kubeconfig --data-dir server --node "$node" --address 192.0.2.1 --out node-keys
agent=(--name "$node" --data-dir "$PWD/agent" --address 192.0.2.1 --api-server https://192.0.2.1:6443 --pki-dir node-keys)
start agent kontiki agent "${agent[@]}" --config node.json --container-runtime-endpoint /run/containerd/containerd.sock
run_pod
await fetch web web
prints ^containerd field pod/web '.status.containerStatuses[0].containerID'
prints '^10\.244\.128\.' field "node/$node" .spec.podCIDR

# Cluster DNS provides the SRV records for discovering the store.
kubectl create -f - <<END
---
{apiVersion: v1, kind: Service, metadata: {name: store}, spec: {ports: [{name: etcd-client-a, port: 2379}]}}
---
{apiVersion: v1, kind: Endpoints, metadata: {name: store}, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{name: etcd-client-a, port: 2379}]}]}
END
echo 'nameserver 10.96.0.10' >/etc/resolv.conf
await prints store.default kontiki store endpoint health --discovery-srv store.default.svc.cluster.local --discovery-srv-name a
refuses plaintext kontiki store endpoint health --discovery-srv store.default.svc.cluster.local --discovery-srv-name a --insecure-discovery=false
echo 'nameserver 192.0.2.1' >/etc/resolv.conf

stop agent
settings agent agent.json <<END
{"containerRuntimeEndpoint": "/run/containerd/containerd.sock", "evictionHard": {}}
END
# A new label needs this webhook's approval, but the node must not wait for it: it may host the webhook.
kubectl patch "node/$node" --subresource status -p '{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}'
kubectl create -f - <<END
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration, metadata: {name: down}, webhooks: [{
  name: down.example.test, clientConfig: {url: "https://127.0.0.1:1"}, sideEffects: None, admissionReviewVersions: [v1],
  matchConditions: [{name: exempt, expression: "request.name != 'exempt'"}],
  rules: [{apiGroups: [""], apiVersions: [v1], resources: [nodes, pods], operations: [UPDATE, DELETE]}]}]}
END
await refuses down.example.test kubectl label "node/$node" a=b --dry-run=server
start agent kontiki agent "${agent[@]}" --config agent.json --node-label rack=new
await prints ' Ready' kubectl get "node/$node"
lacks new field "node/$node" .metadata.labels.rack
# Pods that the webhook keeps on a lost node must not hold up the others, such as the webhook's own.
kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"},
	"spec": {"taints": [{"key": "lost", "effect": "NoExecute"}]}}'
for name in blocked held exempt; do kubectl run $name --image "$image" --overrides '{"spec": {"nodeName": "lost"}}'; done
await prints Terminating kubectl get pod exempt
lacks Terminating kubectl get pod blocked held
kubectl delete validatingwebhookconfiguration down
await prints new field "node/$node" .metadata.labels.rack
await fetch web web
# This is less than the CRI timeout, so it fails if the agent waits for an event from an idle containerd.
kubectl delete pod web --timeout 90s
lacks RUNNING ctr -n k8s.io tasks list
stop agent scheduler controllers server store
