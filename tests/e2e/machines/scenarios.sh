# Sourced by recovery.sh. Each section of docs/disaster-recovery.md has a function here that is named after
# its heading.
# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.

an_object_was_deleted_or_changed_by_mistake() {
	k delete namespace shop --timeout "${patience}s"
	page_as_planned s1 'undelete'
	k set image --namespace shop deployment/web tools=mistake
	page_as_planned s1 'rollback'
	expect "the image" tools:1 k get --namespace shop deployment/web --output 'jsonpath={..image}'
}

a_claim_or_a_local_volume_was_deleted() {
	local node volume
	pick node "${nodes[@]}"
	volume=$(volume_of "$node")
	delete_database "$node"
	await "the volume is in the trash" prints "$volume .*in trash" page "$node" 'volume list'
	page "$node" 'volume recover' NAME="$volume" pv.json=/shared/pv.json
	page s1 'kubectl create' pv.json=/shared/pv.json
	page s1 'undelete' CLAIM="$node"
	as_operator s1 "kontiki undelete statefulset/$node -n shop"
	await "the claim is bound" expect "the phase" Bound k get pv "$volume" --output 'jsonpath={.status.phase}'
	k patch pv "$volume" --patch '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
}

a_pod_reports_failedmount_after_a_disk_was_lost() {
	local node volumes=/var/lib/kontiki-agent/agent/volumes
	pick node "${nodes[@]}"
	on "$node" "systemctl stop kontiki; mv $volumes /var/lib/disk"
	k delete events --namespace shop --field-selector reason=FailedMount
	reboot_machine "$node"
	await "the pod reports FailedMount" prints "FailedMount +pod/$node-0 .*missing" k get events --namespace shop
	runs_no_database "$node"
	on "$node" "mv /var/lib/disk/$(volume_of "$node") $volumes; rm -r /var/lib/disk"
}

an_object_cannot_be_processed() {
	local name
	for name in "${servers[@]}"; do
		page "$name" 'mkdir'
		page "$name" 'no-plugins'
		page "$name" '--no-block'
	done
	for name in "${servers[@]}"; do
		server=$name await "$name has no plugins" expect "the plugins" 'plugins check passed' k get --raw /healthz/plugins
		server=$name await "$name is ready" k get --raw /readyz
	done
	k create deployment stuck --namespace shop --image tools:1
	k patch deployment stuck --namespace shop --patch '{"metadata": {"finalizers": ["example.com/never"]}}'
	page s1 'kubectl delete' NAME=stuck
	expect "the remains" '' k get deployments,replicasets --namespace shop --selector app=stuck --output name
	for name in "${servers[@]}"; do page "$name" 'sudo rm'; done
	await "the plugins run" prints deployment k get --raw /healthz/plugins
}

one_server_does_not_start() {
	local name healthy token
	pick name s1 s2 s3
	healthy=$(other_than "$name")
	on "$name" 'systemctl stop kontiki; rm -r /var/lib/kontiki; systemctl start --no-block kontiki'
	await "$name reports the loss" prints 'holds no cluster|store is missing|has no store' on "$name" 'kontiki status || true; kontiki doctor'
	check_single_cluster "$healthy"
	page "$healthy" 'leave' NAME="$name"
	token=$(page "$healthy" 'token create')
	page "$name" 'reset-server' 10.0.0.1="$(address "$healthy")" TOKEN="$token"
}

most_servers_are_lost() {
	local survivor name
	pick survivor s2 s1 s3
	refuses 'has a majority' page "$survivor" '--from-survivor'
	# The surviving server keeps only the writes that were replicated to it.
	server=$survivor await "$survivor is current" k get secret "${secrets[-1]}"
	for name in "${servers[@]}"; do [ "$name" = "$survivor" ] || "$machine" cut "$name"; done
	page "$survivor" '--from-survivor'
	for name in "${servers[@]}"; do [ "$name" = "$survivor" ] || rejoin_old_server "$name" "$survivor"; done
}

all_servers_are_lost() {
	new_machine spare 192.168.50.40
	refuses 'is still running' page spare 'restore' LOCATION=/shared/backups
	"$machine" destroy spare
	replace_servers page s1 'restore' LOCATION=/shared/backups
}

a_restored_hub_refuses_its_members() {
	new_machine member 192.168.50.41
	on member 'kontiki install --no-node --cluster-cidr 10.245.0.0/16'
	on member "$(on s1 'kontiki clusterset init --name hub' | grep -o 'kontiki clusterset join .* --token [^ ]*') --name member"
	back_up
	restore_without_starting
	await "the hub refuses the member" prints 'The hub cannot be used' on member 'kontiki clusterset status'
	prints 'clusterset resume' page s1 'clusterset status'
	page s1 'clusterset resume'
	k label --namespace kontiki-clusterset clusterprofile member resumed=yes
	server=member await "the member follows the hub" prints resumed=yes k get clusterprofiles --all-namespaces --show-labels
	on member 'kontiki clusterset leave'
	"$machine" destroy member
	await "the hub leaves" on s1 'kontiki clusterset leave'
	back_up
}

a_cloned_or_moved_machine_does_not_start() {
	local name old
	pick name s3 s1 s2 n1
	old=$(address "$name")
	"$machine" cut "$name"
	"$machine" copy "$name" original
	"$machine" start original "$old"
	# The clone keeps the name, because it replaces the original. The MAC address follows from the IP address.
	start_unready "$name" "${old%.*}.$((${old##*.} ^ 64))"
	await "the clone refuses to start" prints 'kontiki adopt' on "$name" 'kontiki status'
	runs_no_database "$name"
	check_single_cluster "$(other_than "$name")"
	"$machine" destroy original
	page "$name" 'adopt'
}

a_disk_is_full() {
	local volume
	create_database scratch s3
	volume=$(volume_of scratch)
	refuses 'not in the trash' page s3 'volume purge' NAME="$volume --force"
	delete_database scratch
	await "the volume is in the trash" prints "$volume .*in trash" page s3 'volume list'
	# The server soon releases its 384 MiB reserve. Free space must still stay below the node's 15% threshold.
	on s3 'mount -o remount,size=3G /var/lib'
	await "the server reports the full disk" prints '\[-\]store-space' on s3 \
		'cat /dev/zero >>/var/lib/filler || kubectl --kubeconfig /etc/kontiki/kubeconfig get --raw "/readyz?verbose"'
	await "the node reports DiskPressure" k wait node/s3 --for condition=DiskPressure --timeout 0
	page s3 'volume purge' NAME="$volume --force"
	expect "the purged volume" '' on s3 "find /var/lib/kontiki-agent/agent/volumes -name '*$volume*'"
	on s3 'rm /var/lib/filler; mount -o remount,size=4G /var/lib'
	say "waiting for DiskPressure to clear, which takes five minutes, as with the kubelet"
	patience=$((patience + 300)) await "DiskPressure ends" k wait node/s3 --for condition=DiskPressure=false --timeout 0
}

# The machines share the host's clock, so a preloaded library shifts the time for the service.
certificates_appear_expired_after_a_reboot() {
	local name unit=/etc/systemd/system/kontiki.service.d/clock.conf
	pick name s1 s2
	[ -e "$MACHINES/shared/shim.so" ] || cc -shared -fPIC -o "$MACHINES/shared/shim.so" "$here/../src/shim.c" -ldl
	on "$name" "install -D -m 644 <(cat) $unit" <<<$'[Service]\nEnvironment=LD_PRELOAD=/shared/shim.so FAULTS_CLOCK=/etc/clock-offset'
	on "$name" "echo $((2 * 365 * 86400)) >/etc/clock-offset"
	reboot_machine "$name"
	await "status blames the clock" prints 'wrong clock or expired' on "$name" 'kontiki status'
	on "$name" "rm /etc/clock-offset $unit; systemctl daemon-reload"
}

an_upgrade_fails() {
	local name
	for name in $(machines); do pin "$name"; done
	as_operator s1 "sudo kontiki upgrade $(release "${#files[@]}")"
	page s2 '--rollback'
	prints '^Phase: RolledBack' page s2 '--status'
	back_up
}

# ---- Scenarios not covered in docs/disaster-recovery.md

other_scenarios=(back_up rotate_key lose_store revert_disk miss_ca_rotation reset_healthy_server cut_power restore_without_starting)

back_up() {
	local name
	pick name s1 s2
	as_operator "$name" 'sudo kontiki backup now && sudo kontiki backup verify'
	backed_up_secrets=("${secrets[@]}")
}

rotate_key() {
	local name key
	pick name "${servers[@]}"
	pick key encryption-key 'service-account-key --now'
	as_operator "$name" "sudo kontiki rotate $key"
}

lose_store() {
	local name
	pick name "${servers[@]}"
	on "$name" 'systemctl stop kontiki; rm -r /var/lib/kontiki/store; systemctl start --no-block kontiki'
}

revert_disk() {
	local name
	pick name "${servers[@]}"
	revert_after "$name" rotate_key
	"$machine" start "$name"
}

miss_ca_rotation() {
	local name healthy
	pick name s3 s1 s2
	healthy=$(other_than "$name")
	revert_after "$name" as_operator "$healthy" 'sudo kontiki rotate ca'
	await "$name has left" as_operator "$healthy" "sudo kontiki leave --server-name $name"
	rejoin_old_server "$name" "$healthy"
	back_up
}

reset_healthy_server() {
	local name
	pick name s3 s1 s2
	as_operator "$name" "sudo kontiki reset-server $(invitation "$(other_than "$name")" --server)"
}

cut_power() {
	local name
	for name in "${servers[@]}" n1; do "$machine" cut "$name"; done
	printf '%s\n' "${servers[@]}" n1 | xargs --max-procs 0 --max-args 1 "$machine" start
}

# An empty /run hides systemd from the command.
restore_without_starting() {
	replace_servers as_operator s1 'sudo unshare --mount sh -c "mount -t tmpfs tmpfs /run &&
		./kontiki restore /shared/backups --key-file backup.key --no-start" && ! pgrep -x kontiki && sudo kontiki install'
}

# ---- Steps that scenarios share

other_than() { if [ "$1" = s1 ]; then echo s2; else echo s1; fi; }
volume_of() { k get pvc --namespace shop "$1" --output 'jsonpath={.spec.volumeName}'; }
runs_no_database() { on "$1" '! pgrep -fx "sleep inf"' || fail "$1 runs a database"; }
reboot_machine() { "$machine" cut "$1" && "$machine" start "$1"; }

# NAME [ADDRESS]: boots a machine whose service never becomes ready, and waits long enough for any harmful
# effects to occur.
start_unready() { MACHINES_BOOT_S=15 "$machine" start "$@"; }

# PATTERN COMMAND...: asserts that the command fails with an error matching PATTERN.
refuses() {
	local output
	if output=$("${@:2}" 2>&1) || ! grep -E "^kontiki: .*$1" <<<"$output"; then fail "expected a refusal with \"$1\": $output"; fi
}

# NAME
delete_database() { k delete --namespace shop "statefulset/$1" "pvc/$1" --timeout "${patience}s"; }

# SERVER HEALTHY: boots the stale SERVER and resets it so that it rejoins through HEALTHY.
rejoin_old_server() {
	start_unready "$1"
	check_single_cluster "$2"
	as_operator "$1" "sudo kontiki reset-server $(invitation "$2" --server)"
}

# COMMAND...: powers off all servers, runs COMMAND to restore the last backup on a new s1, and restarts the
# other servers with their old disks.
replace_servers() {
	local name
	for name in "${servers[@]}"; do "$machine" cut "$name"; done
	new_machine s1
	"$@"
	secrets=("${backed_up_secrets[@]}")
	for name in s3 s2; do rejoin_old_server $name s1; done
}

# SERVER COMMAND...: runs COMMAND, then powers off the server and reverts its disk to the state before the
# command.
revert_after() {
	"$machine" cut "$1"
	"$machine" copy "$1" snapshot
	"$machine" start "$1"
	"${@:2}"
	write_secret "reverted-${#files[@]}"
	"$machine" cut "$1"
	"$machine" copy snapshot "$1"
	"$machine" destroy snapshot
}
