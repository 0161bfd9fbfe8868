# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.
start_a_cluster() {
	empty_machine pc 10
	give_clone pc
	page pc 'make up' "$already_built"
	page pc 'export'
	shows ' Ready ' page pc 'get nodes'
}

deploy_an_application() {
	page pc 'apply'
	page pc 'rollout status'
	shows 'version: 1' page pc 'curl'
	page pc 'set image'
	page pc 'rollout status'
	await "version 2 responds" prints 'version: 2' page pc 'curl'
	shows 'kubernetes-admin +updated' page pc 'history'
	page pc 'rollback'
	page pc 'rollout status'
	await "version 1 responds" prints 'version: 1' page pc 'curl'

	# "Next steps" suggests these examples.
	k pc apply -f examples/database.yaml -f examples/site.yaml
	await "the volume has data" k pc exec log-0 -- grep -q . /data/starts
	await "the Ingress responds" as_operator pc \
		'curl -sSf -m 5 --resolve site.example.com:80:$(kubectl -n site get ingress -o jsonpath={..ip}) http://site.example.com/'

	as_operator pc 'make down && test -e .kontiki/kubeconfig'
	expect "remaining processes" 0 count 'kontiki|httpd' on pc 'ps -eo comm'
}

test_failover() {
	local user=root leader
	page pc 'export'
	page pc '--servers 3'
	page pc 'apply'
	expect "ready servers and nodes" 5 count '^(server|node)-. +[0-9]+ +ready' page pc 'status'
	leader=$(page pc 'status' | awk '$4 == "yes" { print $2 }')
	on pc "kill -KILL $leader"
	k pc -n hello get pods
	await "the pods run" expect "running pods" 3 count '1/1 +Running' k pc -n hello get pods
	page pc 'up --data-dir /tmp/ha$'
	expect "ready servers and nodes" 5 count '^(server|node)-. +[0-9]+ +ready' page pc 'status'
	page pc 'down'
	expect "remaining files" '' on pc 'find /tmp -path "/tmp/ha/*"'
}

run_without_root() {
	local kubectl=(k pc --kubeconfig /tmp/kubeconfig) cluster
	page pc '--ephemeral' &
	cluster=$!
	await "the nodes are ready" expect "ready nodes" 3 count ' Ready ' "${kubectl[@]}" get nodes
	"${kubectl[@]}" apply -f examples/hello.yaml
	await "the pods are ready" expect "ready pods" 3 count '1/1 +Running' "${kubectl[@]}" -n hello get pods
	on pc 'kill -INT $(pgrep --uid operator --exact kontiki)'
	wait $cluster
}
