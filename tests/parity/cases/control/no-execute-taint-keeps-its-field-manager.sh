# No controller writes to a user's taint, so applying it again causes no conflict.
taint() { outcome k apply --server-side --filename - <<<"{apiVersion: v1, kind: Node, metadata: {name: $NS}, spec: {taints: [{key: a, effect: NoExecute}]}}"; }
fake_node "$NS"
expect "the first apply" accepted "$(taint)"
sleep 6
expect "the second apply" accepted "$(taint)"
