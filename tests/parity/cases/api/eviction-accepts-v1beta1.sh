# Older clients still send evictions as policy/v1beta1.
pod web <<<'{containers: [{}], schedulerName: none}'
expect "the eviction" accepted "$(outcome k create --raw "/api/v1/namespaces/$NS/pods/web/eviction" --filename - \
	<<<'{"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": "web"}}')"
