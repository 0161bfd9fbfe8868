#!/usr/bin/env bash
# Installs three servers and a node with flags only on the first, and then changes the settings. Requires root.
#
#   KONTIKI=target/quick/kontiki [STEPS="NAME..."] [KEEP=1] tests/e2e/machines/settings.sh
. "$(dirname "$0")/common.sh"

tokens=/etc/tokens.csv path=/kontiki/v1/settings

k() { "$machine" run "$1" kubectl --kubeconfig /etc/kontiki/kubeconfig --request-timeout 20s "${@:2}"; }
server_pid() { on "$1" 'pgrep -f "[k]ontiki server"'; }
# SERVER TOKEN PATH [METHOD]
request() { on "$1" "curl -sk --noproxy '*' -X ${4:-GET} --oauth2-bearer $2 'https://127.0.0.1:6443$3'"; }
# MACHINE LINE: the server last started with this setting.
runs_with() { on "$1" "grep -x '$2' /var/lib/kontiki/config.yaml"; }
has_no_differences() { prints '^ok +settings' on "$1" 'kontiki doctor' | grep -A1 settings; }
has_dns() { on "$1" 'pgrep -f "[k]ontiki [a-z-]*dns" >/dev/null && echo yes || echo no'; }

joining_machines_inherit() {
	local name join
	for name in s1 s2 s3 n4; do "$machine" start $name "192.168.50.1${name:1}"; done
	on s1 "echo static,ann,1 >$tokens; echo '{\"denyServiceExternalIps\": true}' >/shared/server.json"
	prints 'must be readable' on s1 "install -m 600 /dev/null /root/ca.pem; /host$KONTIKI install --backup-s3-ca-file /root/ca.pem"
	on s1 "/host$KONTIKI install --no-node --token-auth-file $tokens --config /shared/server.json --disable dns \
		--backup-location /shared/backups --backup-interval 2h --tls-san removed.test"
	# A single server defines the settings through its file.
	on s1 'sed -i s/^tls-san.*/history-window:\ 20m/ /etc/kontiki/config.yaml; systemctl restart kontiki'
	join="/host$KONTIKI install --server --join $(address s1) --token $(on s1 'kontiki token create --server')"
	prints "$tokens does not exist" on s2 "$join"
	prints 'must be readable' on s2 "install -m 600 /dev/null $tokens; $join"
	prints 'differs from the file on s1' on s2 "chmod 644 $tokens; $join"
	on s2 'test ! -e /etc/kontiki'
	on s2 "echo static,ann,1 >$tokens; $join --no-node --audit-log-maxage 1 --history-window 20m"
	prints 'audit-log-maxage: the servers have different values' on s3 "$join"
	on s2 "kontiki install --audit-log-maxage ''"
	on s3 "echo static,ann,1 >$tokens; $join"
	node_token=$(on s1 'kontiki token create')
	on n4 "/host$KONTIKI install --join $(address s1) --token $node_token"
	expect "the edited settings" history-window=20m on s3 'kontiki config show | grep -E "history|tls-san"'
	for name in s3 n4; do expect "DNS on $name" no has_dns $name; done
}

only_administrators_have_access() {
	k s1 create clusterrolebinding ann --clusterrole cluster-admin --user ann
	prints Forbidden request s1 static $path
	prints Forbidden k s1 --as ann --as-group system:masters get --raw $path
	prints Forbidden request s1 static "$path?set=disable=" POST
	prints Forbidden request s1 "${node_token%.*}" "$path?set=disable=" POST
	expect "a node token's view" '["dns"]' on s1 "jq -c '[.. | strings]'" < <(request s1 "${node_token%.*}" $path)
	expect "a node's view" disable=dns on n4 'kontiki config show'
}

# A joining machine would take a 404 for a cluster without settings.
a_starting_server_serves_the_settings() {
	local response deadline=$((SECONDS + patience))
	on s2 'systemctl restart kontiki'
	until response=$(request s2 "${node_token%.*}" $path) && [[ $response == *dns* ]]; do
		[[ $response != *NotFound* ]] && ((SECONDS < deadline)) || fail "the starting server responded: $response"
	done
}

servers_behave_alike_after_a_failover() {
	local name
	"$machine" cut s1
	# This server restarts without a quorum.
	on s2 'systemctl restart kontiki'
	for name in s2 s3; do
		await "$name accepts the token" prints NamespaceList request $name static /api/v1/namespaces
		prints ^/shared/backups/ on $name 'kontiki backup now'
		prints 'external IPs' k $name create --validate=false --filename - <<<'{"apiVersion": "v1", "kind": "Service",
			"metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}], "externalIPs": ["192.0.2.1"]}}'
	done
	prints 'every server must be ready' on s2 'kontiki config set disable='
	"$machine" start s1
}

a_lost_copy_is_restored() {
	local copy=/var/lib/kontiki/cluster-settings.json damage
	for damage in rm 'truncate -s 9'; do
		on s2 "systemctl stop kontiki; $damage $copy; systemctl start kontiki"
		await "s2 accepts the token" prints NamespaceList request s2 static /api/v1/namespaces
	done
	on s2 "rm $copy"
	await "the running s2 restores its copy" on s2 "grep $tokens $copy"
	on s1 'systemctl stop kontiki'
	on s2 "systemctl stop kontiki; rm $copy; systemctl start --no-block kontiki"
	await "s2 refuses to start" prints 'missing or damaged' on s2 'journalctl --unit kontiki --lines 20'
	on s1 'systemctl start kontiki'
	await "s2 accepts the token" prints NamespaceList request s2 static /api/v1/namespaces
}

a_lost_copy_is_replaced_by_hand() {
	local copy=/var/lib/kontiki/cluster-settings.json
	on s1 'systemctl stop kontiki'
	on s2 "systemctl stop kontiki; cp /etc/kontiki/config.yaml /root/own.yaml; rm $copy"
	on s2 "cp /var/lib/kontiki/config.yaml /etc/kontiki/config.yaml; echo {} >$copy"
	on s2 'systemctl start --no-block kontiki'
	await "s2 accepts the token" prints NamespaceList request s2 static /api/v1/namespaces
	on s1 'systemctl start kontiki'
	on s2 "systemctl stop kontiki; cp /root/own.yaml /etc/kontiki/config.yaml; rm $copy; systemctl start kontiki"
	await "s2 inherits again" on s2 "grep $tokens $copy"
}

differences_are_reported() {
	local name
	prints 's2 differs.*3h instead of 2h' on s2 'kontiki install --backup-interval 3h'
	prints '^Settings: .*s2 differs' on s1 'kontiki status'
	prints '^FAIL +settings.*token-auth-file differs' on s3 "echo other,bob,2 >>$tokens; kontiki doctor"
	on s3 "sed -i /bob/d $tokens"
	# Removing a key from all files removes it from the cluster. Only s3 has inherited this key.
	for name in s1 s2; do on $name "kontiki install --history-window ''"; done
	on s3 'echo "history-window: []" >>/etc/kontiki/config.yaml; systemctl restart kontiki'
	expect "the removed key" '' on s3 'kontiki config show | sed -n /history/p'
}

invalid_changes_are_reverted() {
	local untouched
	untouched=$(server_pid s2)
	prints 'invalid value' on s2 'kontiki config set backup-retention=0'
	prints 'not a cluster-wide' on s2 'kontiki config set upgrade-key=a'
	prints 'tls-san is repeated' on s2 'kontiki config set tls-san=a.test tls-san=b.test'
	prints 'must keep' on s2 'cat >/shared/new.json; kontiki config set config=/shared/new.json' <<<'{"domain": "other"}'
	prints 'failed on s1: the server has exited' on s2 'kontiki config set authentication-config=/etc/passwd'
	on s2 'cat >/shared/rbac.yaml' <<<'{apiVersion: apiserver.config.k8s.io/v1, kind: AuthorizationConfiguration,
  authorizers: [{type: RBAC, name: rbac}]}'
	prints 'failed on s1: .* requests of nodes' on s2 'kontiki config set authorization-config=/shared/rbac.yaml'
	prints 'failed on s2: .* need files' on s1 'echo new,bob,2 >/etc/new.csv; kontiki config set token-auth-file=/etc/new.csv'
	prints NamespaceList request s1 static /api/v1/namespaces
	expect "the second server's process" "$untouched" server_pid s2
}

the_virtual_ip_must_be_unused() {
	local name
	for name in s2 n4; do prints 'has this address' on s1 "kontiki config set virtual-ip=$(address $name)"; done
}

a_change_survives_a_crash() {
	local name command
	book s3 'sudo kontiki config set % %' backup-interval=1h disable= &
	command=$!
	await "s2 tries the change" runs_with s2 'backup-interval: 1h'
	"$machine" cut s2
	"$machine" start s2
	wait $command
	prints backup-interval=1h book s1 'sudo kontiki config show'
	await "s1 has removed its old values" on s1 '! grep -E "disable|backup-interval" /etc/kontiki/config.yaml'
	on s1 'systemctl restart kontiki'
	for name in s1 s2 s3; do runs_with $name 'backup-interval: 1h'; done
	for name in s3 n4; do await "$name runs DNS" prints yes has_dns $name; done
	has_no_differences s1
	prints 'this node differs.*disable is dns' on n4 'kontiki install --disable dns'
}

a_restore_keeps_inherited_settings() {
	local name backup before
	before=$(on s2 'kontiki config show')
	backup=$(on s2 'kontiki backup key >/shared/key; kontiki backup now')
	for name in s1 s2 s3 n4; do "$machine" destroy $name; done
	"$machine" start s5 192.168.50.15
	on s5 "/host$KONTIKI restore ${backup%%: *} --key-file /shared/key --allow-path $tokens --force"
	expect "the settings" "${before/\/shared\/server.json//etc/kontiki/server.json}" on s5 'kontiki config show'
	on s5 'kontiki config set token-auth-file='
	prints Unauthorized request s5 static /api/v1/namespaces
}

# The backup is that of a server without a node.
a_restore_on_a_node_keeps_the_node() {
	local backup
	"$machine" start n6 192.168.50.16
	on n6 "/host$KONTIKI install --join $(address s5) --token $(on s5 'kontiki token create')"
	backup=$(on s5 'kontiki backup now')
	"$machine" destroy s5
	prints 'ready as a server and a node' on n6 "kontiki restore ${backup%%: *} --key-file /shared/key --force"
	k n6 delete node s3 n4
	on n6 "timeout $patience kontiki rotate ca"
}

steps='only_administrators_have_access a_starting_server_serves_the_settings a_lost_copy_is_restored
	a_lost_copy_is_replaced_by_hand servers_behave_alike_after_a_failover differences_are_reported
	invalid_changes_are_reverted the_virtual_ip_must_be_unused a_change_survives_a_crash
	a_restore_keeps_inherited_settings a_restore_on_a_node_keeps_the_node'
begin 1800
for step in joining_machines_inherit ${STEPS-$steps}; do
	say "$step"
	$step
done
