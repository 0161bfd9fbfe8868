#!/usr/bin/env bash
# Tests a cluster's lifecycle on machines with systemd, using the commands from the book. Requires root.
#
#   KONTIKI=target/quick/kontiki [PREVIOUS=old/kontiki] [CHAPTERS="upgrade rotation"] [KEEP=1] tests/e2e/machines/life.sh
#
# s1, s2 and s3 are both servers and nodes. n1 and n2 are nodes only, and n2 is behind NAT. The cluster runs
# workloads.yaml under continuous client load. After each chapter, the test checks that no request failed, no
# acknowledged database row was lost, no container restarted, and every server can reach n2. Installation
# always runs first. KEEP leaves the machines running after a failure.
#
# With PREVIOUS, the cluster is installed with that binary, upgraded to KONTIKI, rolled back, and upgraded
# again. Without it, upgrades use copies of KONTIKI that differ only in their checksum.
. "$(dirname "$0")/common.sh"
. "$here/doctor.sh"

upgrades="upgrade crashing_upgrade rollback"
[ -z "${PREVIOUS:-}" ] || upgrades="rollback upgrade crashing_upgrade"
chapters=${CHAPTERS-$upgrades rotation address_change restore doctor uninstall}
# The binary that new machines install.
download=/host$(realpath -e "${PREVIOUS:-$KONTIKI}")
servers=(s1 s2 s3)
# The destroyed machine that ran a client. As in Kubernetes, its pod remains in the API for a minute after the
# Node is deleted.
lost=none

# Runs kubectl on $server (default: the first server) with the kubeconfig that `install` created for the user.
k() { "$machine" run "${server:-${servers[0]}}" setpriv --reuid operator env HOME=/home/operator kubectl --request-timeout 20s "$@"; }

# NAME ADDRESS: starts a machine with the binary already downloaded. After installation, the copy in
# /usr/local/bin takes precedence in PATH.
new_machine() {
	"$machine" start "$1" "$2"
	on "$1" "ln -s $download ~operator/kontiki; ln -s $download /usr/bin/kontiki"
	footprint "$1" >"$MACHINES/$1/footprint"
}

# ---- Invariants checked after every chapter

# Lists the workloads' containers according to the API.
containers() {
	k get pods --field-selector "spec.nodeName!=$lost" --output 'go-template={{range .items}}{{.spec.nodeName}} {{.metadata.name}}{{range .status.containerStatuses}} {{.containerID}} {{.restartCount}} {{.ready}}{{end}}
{{end}}' | sort
}

# Lists the workloads' processes directly on the machines, because the API could be wrong.
processes() {
	local name
	for name in n1 n2; do
		on $name "ps -eo pid,ppid,args" |
			awk -v name=$name '{ program[$1] = $3 } $3 ~ /^(redis-server|httpd|socat)$/ && program[$2] != $3 { print name, $1, $3 }'
	done
}

nodes_are_ready() {
	local name
	for name in "${servers[@]}" n1 n2; do echo "$name True $(address "$name")"; done | sort | diff - <(
		k get nodes --output 'jsonpath={range .items[*]}{.metadata.name} {.status.conditions[?(@.type=="Ready")].status} {.status.addresses[?(@.type=="InternalIP")].address}{"\n"}{end}')
}

# SERVER
reaches_n2() {
	local server=$1
	prints 'denied behind NAT' k create configmap probe --dry-run=server &&
		prints '^listening' k logs deployment/webhook &&
		prints '^executed' k exec deployment/webhook -- echo executed
}

has_no_pods() { expect "the pods of $1" '' k get pods --field-selector "spec.nodeName=$1" --output name; }

acknowledged_rows() { cat "$MACHINES"/shared/rows.* | sort; }
fetch_rows() { k exec deployment/database -- redis-cli lrange rows 0 -1 | sort >"$MACHINES/stored-rows"; }
no_request_has_failed() { expect "failed requests" '' cat "$MACHINES"/shared/failed.{n1,s3}; }

# CLIENT COUNT
has_more_rows() { (($(wc -l <"$MACHINES/shared/rows.$1") > $2)); }

check_invariants() {
	local name acknowledged
	await "all nodes are ready at their addresses" nodes_are_ready
	for name in "${servers[@]}"; do await "$name reaches n2" reaches_n2 "$name"; done
	# A hung request counts as failed only after it times out, so wait for each client to complete a full round.
	for name in $(machines | grep -xE 'n1|s3'); do
		await "the client on $name writes" has_more_rows "$name" $(($(wc -l <"$MACHINES/shared/rows.$name") + 1))
	done
	no_request_has_failed
	acknowledged=$(acknowledged_rows)
	await "the database can be read" fetch_rows
	expect "lost rows" '' comm -23 <(echo "$acknowledged") "$MACHINES/stored-rows"
	expect "containers" "$(<"$MACHINES/containers")" containers
	expect "processes" "$(<"$MACHINES/processes")" processes
	say "$(wc -l <<<"$acknowledged") rows, none lost; no request failed, no container restarted"
}

# FILE: asserts that every server and agent runs this binary. FILE is a path on the machines.
expect_binary() {
	local name role
	for name in $(machines); do
		for role in agent $([[ $name != s* ]] || echo server); do
			on "$name" "cmp /proc/\$(pgrep --oldest -f '^[^ ]+ $role --supervised')/exe $1" || fail "the $role of $name does not run $1"
		done
	done
}

# ---- Chapters

chapter_install() {
	local name token server_token key
	for name in 1 2 3; do new_machine s$name 192.168.50.1$name; done
	new_machine n1 192.168.50.21
	new_machine n2 192.168.60.22
	# Until it is installed, the binary may be in a directory that only root can enter.
	key=$(upgrade_key)
	on n1 'chown operator /shared/release.key'
	book s1 'sudo kontiki install --upgrade-key %' "$key"
	prints "--upgrade-key ${key//+/[+]}" on s1 'kontiki token create --print-join-command' >/dev/null || fail "the join command lacks the key"
	server_token=$(book s1 'sudo kontiki token create --server')
	for name in s2 s3; do book $name 'sudo kontiki install --join % --token % --server' "$(address s1)" "$server_token"; done
	token=$(book s1 'sudo kontiki token create')
	for name in n1 n2; do book $name 'sudo kontiki install --join % --token %' "$(address s1)" "$token"; done
	nodes_are_ready || fail "install has returned before the nodes are ready"
	book s1 'sudo kontiki config check'
	for name in s2 s3 n1 n2; do pin $name; done

	on s1 'cd /shared && openssl req -quiet -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=webhook -addext subjectAltName=DNS:webhook.default.svc \
		-addext basicConstraints=CA:FALSE -keyout webhook.key -out webhook.crt && chmod a+r webhook.key'
	k create secret tls webhook --cert /shared/webhook.crt --key /shared/webhook.key
	sed "s/CA_BUNDLE/$(base64 -w0 "$MACHINES/shared/webhook.crt")/" "$here/workloads.yaml" | k apply --filename - >/dev/null
	for name in deployment/{database,site,webhook} daemonset/client; do k rollout status "$name" --timeout "${patience}s" >/dev/null; done
	containers >"$MACHINES/containers"
	processes >"$MACHINES/processes"
	(($(wc -l <"$MACHINES/processes") == 4)) || fail "some of the processes that serve were not found: $(processes)"
	installed=$download
}

expect_phase() {
	prints "^Phase: $1\$" book s2 'sudo kontiki upgrade --status' || fail "the upgrade is not $1"
}

# Each machine verifies a binary against its own upgrade key before executing it, even if the servers accept
# the binary.
refuses_untrusted_binaries() {
	local file=/shared/kontiki-untrusted
	printf '#!/bin/sh\ntouch /shared/ran-on-$(uname -n)\nexec /host%s "$@"\n' "$KONTIKI" >"$MACHINES$file"
	chmod 755 "$MACHINES$file"
	prints 'minisig does not exist' book s1 'sudo kontiki upgrade %' $file || fail "an unsigned binary was not refused"
	[ ! -e "$MACHINES/shared/ran-on-s1" ] || fail "an unsigned binary was executed"
	# With PREVIOUS, n1 may run version 0.1, in which this flag has another name.
	if [ -n "${PREVIOUS:-}" ]; then
		sign $file
	else
		book n1 'kontiki release sign % --secret-key %' $file /shared/release.key
	fi
	pin n2 "$(book n1 'kontiki release keygen %' /shared/other.key)"
	prints 'n2.*not signed with' book s1 'sudo kontiki upgrade %' $file || fail "n2 did not refuse a foreign signature"
	[ -e "$MACHINES/shared/ran-on-s1" ] || fail "the signed binary left no trace on s1"
	[ ! -e "$MACHINES/shared/ran-on-n2" ] || fail "n2 executed a binary with a foreign signature"
	pin n2
}

chapter_upgrade() {
	local new
	refuses_untrusted_binaries
	new=$(release 2)
	book s1 'sudo kontiki upgrade % --dry-run' "$new"
	expect_binary "$installed"
	book s1 'sudo kontiki upgrade %' "$new"
	installed=$new download=/host$KONTIKI
	expect_binary "$installed"
	book s1 'sudo kontiki upgrade --finalize'
	expect_phase Finalized
	on n2 "cmp $new /usr/local/bin/kontiki"
}

chapter_crashing_upgrade() {
	printf '#!/bin/sh\ncase $1 in version | config) exec /host%s "$@" ;; esac\ntouch /shared/crashed\nexit 1\n' "$KONTIKI" >"$MACHINES/shared/kontiki-bad"
	chmod 755 "$MACHINES/shared/kontiki-bad"
	sign /shared/kontiki-bad
	if book s1 'sudo kontiki upgrade %' /shared/kontiki-bad; then fail "an upgrade to a binary that crashes has succeeded"; fi
	[ -e "$MACHINES/shared/crashed" ] || fail "the binary was never started"
	expect_phase RolledBack
	expect_binary "$installed"
}

chapter_rollback() {
	local new
	new=$(release 3)
	book s1 'sudo kontiki upgrade %' "$new"
	expect_binary "$new"
	book s3 'sudo kontiki upgrade --rollback'
	expect_phase RolledBack
	expect_binary "$installed"
}

chapter_rotation() {
	local name old='kubectl --kubeconfig /shared/old-kubeconfig --insecure-skip-tls-verify get nodes'
	on s1 "cp /etc/kontiki/kubeconfig /shared/old-kubeconfig && $old >/dev/null"
	book s1 'sudo kontiki rotate ca --dry-run'
	book s1 'sudo kontiki rotate ca'
	for name in "${servers[@]}"; do
		# kubectl may report the closed connection instead of the underlying error.
		await "$name refuses a certificate of the old CA" prints 'logged in|Unauthorized|tls:' on "$name" "! $old || echo accepted >/shared/old-ca"
		[ ! -e "$MACHINES/shared/old-ca" ] || fail "$name still accepts a certificate of the old CA"
	done
}

# A server and the node behind NAT get new addresses, as with DHCP, and recover without operator action.
chapter_address_change() {
	"$machine" address s2 192.168.50.32
	"$machine" address n2 192.168.60.32
	await "all nodes are ready at their addresses" nodes_are_ready
	server=s2 await "s2 is back in the store" k label --overwrite namespace default moved=s2
	# Without s1 the store needs the vote of s2.
	"$machine" cut s1
	server=s2 await "s2 and s3 are a majority" k label --overwrite namespace default without=s1
	"$machine" start s1
}

chapter_restore() {
	local name flags="--backup-s3-endpoint % --backup-s3-credentials-file %" values=("$s3_endpoint" /etc/kontiki/s3-credentials)
	start_s3 s1
	give_s3_credentials s1
	book s1 "sudo kontiki install --backup-location % $flags" s3://backups/kontiki "${values[@]}"
	book s1 'sudo kontiki backup key > %' /shared/backup.key
	k create configmap before-backup
	book s1 'sudo kontiki backup now'

	# Destroy s3 first. Its link goes down before its client exits, and only in that window may the client's
	# requests fail.
	no_request_has_failed
	"$machine" destroy s3
	: >"$MACHINES/shared/failed.s3"
	for name in s2 s1; do "$machine" destroy $name; done
	lost=s3
	sed -i '/^s3 /d' "$MACHINES/containers"
	new_machine s4 192.168.50.14
	servers=(s4)
	give_s3_credentials s4
	book s4 "sudo ./kontiki restore % --key-file % $flags" s3://backups/kontiki /shared/backup.key "${values[@]}"
	for name in n1 n2; do book $name 'sudo kontiki install --join %' "$(address s4)"; done
	k get configmap before-backup
	book s4 'kubectl delete node % % %' s1 s2 s3
}

# Lists everything that Kontiki could leave behind on a machine. The machine's address may change.
footprint() {
	on "$1" 'find /etc /opt /root /run /usr/local /var /home /sys/fs/cgroup -ignore_readdir_race \( -ipath "*kontiki*" -o -ipath "*kube*" -o -path "/var/log/pods" -o -path /var/log/containers -o -path "*cni*" \) -prune -print | sort
		ps -eo comm | grep -vxE "bash|timeout|ps|grep|sort|\(sd-pam\)|systemd.*" | sort
		findmnt --raw --noheadings --output TARGET | grep -v ^/run/
		ip -brief link; ip -4 route show table all; ip rule; ip netns; nft list tables; systemctl list-units --all --no-legend "kontiki*"' |
		grep -vxE '/home/operator/.kube|/usr/local/bin/kubectl' | sed "s/\b$(address "$1")\b/ADDRESS/g"
}

chapter_uninstall() {
	local name
	await "the pod of the destroyed machine is gone" has_no_pods $lost
	prints 'holds local persistent volumes' book n1 'sudo kontiki uninstall' || fail "uninstall does not protect the database's volume"
	check_invariants
	on n1 'touch /var/lib/kontiki-agent/dump.sql /etc/kontiki/notes'
	book n1 'sudo kontiki uninstall --delete-volumes'
	on n1 'rm /var/lib/kontiki-agent/dump.sql /etc/kontiki/notes' || fail "uninstall has deleted the operator's files"
	on n1 'rmdir /var/lib/kontiki-agent'
	for name in n2 "${servers[@]:1}"; do book "$name" 'sudo kontiki uninstall'; done
	await "only the last server's Node is left" expect "the Nodes" "node/${servers[0]}" k get nodes --output name
	# This write succeeds only if any other servers have also been removed from the store's membership.
	k create configmap after-uninstall
	book "${servers[0]}" 'sudo kontiki uninstall --delete-cluster'
	for name in $(machines); do
		on "$name" 'rm -f /etc/kontiki/s3-credentials /etc/kontiki/server.json; [ ! -d /etc/kontiki ] || rmdir /etc/kontiki'
		footprint "$name" | diff "$MACHINES/$name/footprint" - || fail "uninstall has left this on $name"
	done
}

# Prints diagnostics after the journals when the test fails.
describe() {
	local file
	k get nodes,pods --all-namespaces --output wide && k get events --all-namespaces | tail -n 30
	for file in "$MACHINES"/{log,s3.log,*/log} "$MACHINES"/shared/failed.*; do [ ! -s "$file" ] || tail --verbose --lines 15 "$file"; done
	uptime
}

begin 3600
for chapter in install $chapters; do
	say "==== $chapter"
	began=$SECONDS
	"chapter_$chapter"
	[ "$chapter" = uninstall ] || check_invariants
	say "==== $chapter has passed in $((SECONDS - began)) s"
done
say "passed: install $chapters"
