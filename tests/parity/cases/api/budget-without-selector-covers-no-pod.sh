# A PodDisruptionBudget without a selector blocks no eviction. One with an empty selector covers every pod.
evict() { k create --raw "/api/v1/namespaces/$NS/pods/web/eviction?dryRun=All" --filename - <<<'{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "web"}}'; }
budget() {
	create <<<"{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: $1}, spec: {minAvailable: 1, $2}}"
	within 20 "the status of the budget" 1 field "pdb/$1" .status.observedGeneration
}
pod web <<<'{containers: [{}], schedulerName: none}'
k patch pod web --subresource status --patch '{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}' >/dev/null
budget none ''
expect "an eviction beside a budget without a selector" accepted "$(outcome evict)"
budget all 'selector: {}'
refused "an eviction under an empty selector" 'disruption budget' evict
