# shellcheck disable=SC2154 # Variables are shared through `source`.
get_started() {
	empty_machine pc 10
	give_clone pc
	page pc 'make up' "$already_built"
	page_skip 'make test' 'CI runs it'
	page pc 'export'
	page pc 'apply'
	page pc 'rollout status'
	shows 'version: 1' page pc 'curl'
	page pc 'make down'
	"$machine" destroy pc
}

install_a_package() {
	empty_machine pc 10
	give_release pc
	page pc 'apt install'
	page pc 'kontiki install'
	page pc 'build-hello'
	page pc 'export'
	page pc 'apply'
	page pc 'rollout status'
	shows 'version: 1' page pc 'curl http'
	"$machine" destroy pc
}

run_three_nodes() {
	local name token
	for name in 1 2 3; do new_machine s$name 1$name; done
	page s1 '--virtual-ip' 10.0.0.100="$virtual_ip"
	shows "sudo kontiki install --join https://$virtual_ip.* --server" page s1 'token create'
	token=$(page s1 'token create')
	for name in s2 s3; do page $name '--join' 10.0.0.100="$virtual_ip" TOKEN="$token"; done
	expect "ready nodes" 3 count ' Ready ' k s2 get nodes
	refuses_volume_backups
	"$machine" cut s1
	await "the virtual IP accepts writes" k s2 --server https://"$virtual_ip":6443 label --overwrite namespace default without=s1
}

# Without a backup location, the next leader would not find the backup.
refuses_volume_backups() {
	local name
	on s1 "kontiki image build-hello /shared/hello.tar; install /host$repository/examples/database.yaml /shared"
	for name in s1 s2 s3; do on $name 'kontiki image import /shared/hello.tar'; done
	k s2 apply --filename /shared/database.yaml
	k s2 rollout status statefulset/log --timeout "${patience}s"
	prints "would be lost with one server's disk" on s2 'kontiki volume backup default/data-log-0' ||
		fail "the volume backup was not refused"
}

chaos_test_a_controller() {
	page_skip 'cargo test' '`make test` runs this test target'
}
