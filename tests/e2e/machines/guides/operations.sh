# shellcheck disable=SC2154 # Variables are shared through `source`.
start_a_local_cluster() {
	local user
	# Only root gets a node.
	local -A nodes=([operator]=0 [root]=1)
	for user in operator root; do
		new_machine pc 10
		page pc 'kontiki up'
		page pc 'export'
		expect "ready nodes" "${nodes[$user]}" count ' Ready ' page pc 'get nodes'
		shows '^server-1 +[0-9]+ +ready +yes' page pc 'status'
		k pc create configmap kept
		page pc 'down'
		shows '^server-1 +- +stopped' page pc 'status'
		page pc 'kontiki up'
		k pc get configmap kept
		"$machine" destroy pc
	done
}

start_three_servers() {
	local name token
	for name in 1 2 3; do new_machine s$name 1$name; done
	new_machine n1 21
	page s1 '--virtual-ip' 10.0.0.100="$virtual_ip"
	token=$(page s1 'token create --server')
	with_duplicate_name s2 'TOKEN --server' 10.0.0.100="$virtual_ip" TOKEN="$token"
	for name in s2 s3; do page $name 'TOKEN --server' 10.0.0.100="$virtual_ip" TOKEN="$token"; done
	await "three servers vote" expect "ready voters" 3 count '^s. +ready +yes' page s1 'status'
	token=$(page s2 'token create$')
	with_duplicate_name n1 'TOKEN$' 10.0.0.100="$virtual_ip" TOKEN="$token"
	page n1 'TOKEN$' 10.0.0.100="$virtual_ip" TOKEN="$token"
	page s3 'kubeconfig'
	expect "the kubeconfig's permissions" 600 on s3 'stat -c %a ~operator/kubeconfig'
	on s3 "grep -F $virtual_ip ~operator/kubeconfig && install -m 644 ~operator/kubeconfig /shared"
	expect "ready nodes" 4 count ' Ready ' k n1 --kubeconfig /shared/kubeconfig get nodes
}

# MACHINE 'WORDS' [EXAMPLE=VALUE...]: tries to join with the host name of s1, and then corrects the name.
with_duplicate_name() {
	on "$1" 'hostname s1'
	prints 'another name with --name' page "$@" || fail "$1 was not told to choose another name"
	on "$1" "hostname $1"
}

join_tokens() {
	local id
	shows "kontiki install --join https://$virtual_ip" page s1 'create'
	id=$(page s1 'list' | awk '/rack 4/ { print $1 }')
	page s1 'delete' ID="$id"
	expect "deleted tokens" 0 count 'rack 4' page s1 'list'
}

remove_a_machine() {
	page s1 'drain'
	page n1 'uninstall'
	expect "Nodes named n1" 0 count '^n1 ' k s1 get nodes
	"$machine" cut s3
	await "the other servers have a leader" k s1 label --overwrite namespace default without=s3
	page s1 'leave'
	expect "servers" 2 count '^s[0-9] ' on s1 'kontiki status'
	page s1 'delete node' n1=s3
}

rejoin_a_server() {
	local token
	# The service of a removed server never becomes ready.
	MACHINES_BOOT_S=5 "$machine" start s3
	token=$(page s1 'token create')
	page s3 'reset-server' 10.0.0.1="$(address s1)" TOKEN="$token"
	on s3 'ls -d /var/lib/kontiki/store-before-*'
	await "three servers vote" expect "ready voters" 3 count '^s. +ready +yes' on s1 'kontiki status'
	await "the Node registers again" prints '^s3 +Ready' k s1 get nodes
}
