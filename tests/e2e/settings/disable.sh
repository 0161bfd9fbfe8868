# COMPONENT: with this component disabled, the cluster runs a pod, the component has no effect, and the others
# work. Each has a function `has_COMPONENT`, which succeeds if it works.
. "$(dirname "$0")/common.sh"
disabled=$1

has_ingress() { prints Hello curl -sS -m 5 http://192.0.2.1/; }
has_servicelb() { prints 192.0.2.1 field service/balanced .status.loadBalancer; }
has_local-storage() { prints Bound field pvc/data .status.phase; }
has_dns() { kubectl exec web -- timeout 5 nslookup web.default.svc.cluster.local; }
has_pod-network() { prints '^10\.244\.0\.' field pod/web .status.podIP; }
has_service-proxy() { fetch web "$(field service/web .spec.clusterIP)"; }
has_network-policy() { ! fetch web "$(field pod/isolated .status.podIP)"; }
has_history() { prints web kontiki history pod/web; }
has_monitoring() { prints kube_pod_info kubectl get --raw /metrics/state; }
has_console() { curl -fsSk https://192.0.2.1:7443/; }
has_retained-logs() { prints listening kontiki logs deleted; }

start server kontiki server --data-dir server --advertise 192.0.2.1 --disable "$disabled"
await_api server
# Only a server token lets a node use a server's address.
token=$(kontiki token create --data-dir server --server)
start agent kontiki agent --config node.json --data-dir "$PWD/agent" --join 192.0.2.1 --token "$token" --disable "$disabled"
if [ "$disabled" = pod-network ]; then
	await prints 'cni plugin not initialized' field "node/$node" .status.conditions
	install_cni
fi
run_pod
kubectl run isolated "${pod[@]}"
kubectl run deleted "${pod[@]}"
kubectl create ingress web --rule '/*=web:8080'
kubectl expose pod web --name balanced --type LoadBalancer
kubectl create -f - <<END
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {matchLabels: {run: isolated}}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, annotations: {volume.kubernetes.io/selected-node: $node}},
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
END
await fetch isolated 127.0.0.1
await prints listening kubectl logs deleted
kubectl delete pod deleted

for check in $(compgen -A function has_); do
	case $disabled:${check#has_} in
	"$disabled:$disabled") ;;
	# Log search is part of monitoring.
	monitoring:retained-logs) ;;
	*) await "$check" || fail "${check#has_} does not work without $disabled" ;;
	esac
done
! "has_$disabled" || fail "$disabled is not disabled"
if [ "$disabled" = pod-network ]; then
	lacks kontiki-pods nft list tables
	[ "$(ip netns | grep -c ^cni-)" = 2 ] || fail "/run/netns must hold the namespaces of the two remaining pods"
elif [ "$disabled" = local-storage ]; then
	# A volume from before the component was disabled still has its controller, which removes an orphaned hold.
	kubectl create -f - <<-END
		---
		{apiVersion: v1, kind: PersistentVolume, metadata: {name: old, annotations: {
		  pv.kubernetes.io/provisioned-by: kontiki.io/local, volumes.kontiki.io/hold: it is being moved or restored}},
		  spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, storageClassName: old, hostPath: {path: /old}}}
	END
	await lacks volumes.kontiki.io/hold field pv/old .metadata.annotations
elif [ "$disabled" = servicelb ]; then
	# A pool address from before the component was disabled must no longer be announced.
	kubectl patch service balanced --subresource status -p '{"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.77"}]},
		"conditions": [{"type": "kontiki.io/Announced", "status": "True", "reason": "AddressPool", "message": "",
			"lastTransitionTime": "2026-01-01T00:00:00Z"}]}}'
	await lacks '192.0.2.77|Announced' field service/balanced .status
fi
stop agent server
