# Sourced by life.sh. Checks that `kontiki doctor` reports nothing on a healthy cluster, and reports each
# injected fault. The faults are on the first server and on n2, which carry no client traffic.
# shellcheck disable=SC2154 # Variables are shared through `source`.

# MACHINE [CHECK PATTERN]...: succeeds if exactly these checks fail on the machine, each with a matching
# finding.
diagnoses() {
	local report status=0 expected=()
	report=$(on "$1" 'kontiki doctor' 2>&1) || status=$?
	echo "$report" | tee "$MACHINES/diagnosis"
	shift
	((status == ($# > 0))) || return
	while (($#)); do
		grep -qE "^FAIL  $1 +.*$2" <<<"$report" || return
		expected+=("$1")
		shift 2
	done
	[ "$(awk '$1 == "FAIL" { print $2 }' <<<"$report" | sort -u)" = "$(printf '%s\n' "${expected[@]}" | sort -u)" ]
}

# Retries `diagnoses`, because on a busy host a probe may time out, which doctor correctly reports.
expect_diagnosis() {
	await "doctor on $1 finds exactly [${*:2}]" diagnoses "$@"
	say "doctor on $1: $(grep -c ^ok "$MACHINES/diagnosis") checks pass"
	grep -A1 --no-group-separator ^FAIL "$MACHINES/diagnosis" >&2 || true
}

# MACHINE RULE...: installs firewall rules for the machine's outgoing traffic, replacing the previous ones.
obstruct() {
	on "$1" "nft 'add table inet fault; flush table inet fault
		add chain inet fault output { type filter hook output priority raw; }
		$(printf 'add rule inet fault output %s\n' "${@:2}")'"
}

faults_on_a_server() {
	local name=${servers[0]} pods
	pods=$(k get node n1 --output 'jsonpath={.spec.podCIDR}')
	on "$name" 'mkdir -p /etc/kontiki/config.yaml.d; echo "tls-sna: example.com" >/etc/kontiki/config.yaml.d/fault.yaml'
	obstruct "$name" "ip daddr $pods meta length > 1300 drop" 'udp sport 53 drop' 'tcp dport 5000 reject with tcp reset'
	expect_diagnosis "$name" \
		config 'tls-sna.*tls-san' \
		mtu 'pods of n1, but packets of [0-9]+ bytes' \
		dns 'does not respond to pods over UDP' \
		registry '192.168.50.1:5000 is unavailable'

	on "$name" 'rm /etc/kontiki/config.yaml.d/fault.yaml; systemctl --quiet disable kontiki'
	obstruct "$name" "ip daddr $pods drop"
	expect_diagnosis "$name" \
		service 'does not start at boot' \
		pods 'n1 responds, but its pods are unreachable'
	on "$name" 'nft delete table inet fault; systemctl --quiet enable kontiki'
}

# HOOK RULES PATTERN: n2 gets a firewall that drops by default. Both n2 and a healthy server report it as the
# only finding, and the suggested command fixes it.
firewall_on_a_node() {
	on n2 "nft 'table inet fault { chain c { type filter hook $1 priority 0; policy drop; $2; }; }'"
	expect_diagnosis "${servers[0]}" machines "On n2: .*inet fault. drops $3"
	expect_diagnosis n2 firewall "On n2: .*inet fault. drops $3"
	on n2 "$(sed -n 's/^ *\$ //p' "$MACHINES/diagnosis")"
	expect_diagnosis n2
	on n2 'nft delete table inet fault'
}

# A rule that doctor cannot evaluate is found only by the probes from a pod's network namespace.
obscure_firewall_on_a_server() {
	local name=${servers[0]}
	on "$name" "nft 'table inet fault { chain c { type filter hook forward priority 0; ip ttl > 1 drop; }; }'"
	await "doctor names the rule" prints '^FAIL +pods .*n1 responds.*ip ttl > 1 drop' on "$name" 'kontiki doctor'
	on "$name" 'kontiki doctor >/dev/null & until ip link show kv-probe &>/dev/null; do sleep 0.05; done; kill -KILL $!'
	await "a killed doctor leaves no interface" on "$name" '! ip link show kv-probe'
	on "$name" 'nft delete table inet fault'
}

# Injects several faults at once, while the API is unreachable.
faults_on_a_node() {
	local certificate=/var/lib/kontiki-agent/pki/server.crt size
	size=$(on n2 'findmnt --noheadings --bytes --output SIZE /var/lib')
	on n2 'systemctl stop kontiki'
	obstruct n2 'tcp dport 6443 reject with tcp reset'
	on n2 "mv /usr/sbin/nft /usr/sbin/nft.away
		mount -o remount,size=\$((\$(findmnt --noheadings --bytes --output USED /var/lib) + (400 << 20))) /var/lib
		systemd-run --quiet --unit squatter socat TCP-LISTEN:10250,reuseaddr,fork /dev/null
		sysctl -qw net.ipv4.ip_forward=0
		openssl req -x509 -key ${certificate%.crt}.key -subj /CN=n2 -not_before 20200101000000Z -not_after 20210101000000Z -out $certificate"
	expect_diagnosis n2 \
		programs '`nft`' \
		disk-space 'MiB are free in /var/lib/kontiki-agent' \
		ports 'port 10250' \
		firewall 'does not forward' \
		certificates 'server.crt has expired' \
		service 'is stopped' \
		servers "$(address "${servers[0]}"):6443 does not respond"
	on n2 "mv /usr/sbin/nft.away /usr/sbin/nft
		nft delete table inet fault
		mount -o remount,size=$size /var/lib
		systemctl stop squatter
		sysctl -qw net.ipv4.ip_forward=1
		rm $certificate
		systemctl start kontiki"
}

# Logs can contain anything, so write real secrets to the service's journal first.
bundle_has_no_secrets() {
	local name=${servers[0]} secrets=$MACHINES/shared/secrets text=$MACHINES/bundle.txt
	on "$name" '{ kontiki token create 2>/dev/null; kontiki backup key; cat /var/lib/kontiki/pki/ca.key; } >/shared/secrets
		{ echo OBJECT_SYSTEMD_UNIT=kontiki.service; sed "s/^/MESSAGE=/" /shared/secrets; echo MESSAGE=planted; } | logger --journald
		journalctl --sync'
	# Ignore the exit status, which reflects findings. A missing archive fails below.
	book "$name" 'sudo kontiki doctor --bundle %' /shared/bundle.tar.gz >/dev/null || true
	tar --extract --to-stdout --file "$MACHINES/shared/bundle.tar.gz" >"$text"
	grep -q planted "$text" || fail "the bundle lacks the log"
	grep -q "^name: $name" "$text" || fail "the bundle lacks the configuration"
	if grep -Ff <(grep . "$secrets") "$text"; then fail "the bundle has these secrets"; fi
}

chapter_doctor() {
	local name
	for name in "${servers[0]}" n1; do expect_diagnosis "$name"; done
	book "${servers[0]}" 'sudo kontiki status'
	faults_on_a_server
	obscure_firewall_on_a_server
	firewall_on_a_node forward counter 'traffic from pods'
	firewall_on_a_node input 'iif lo accept; ct state established,related accept; meta l4proto 1 accept
		tcp dport { 80, 443, 10250 } accept; udp dport { 4789, 51822 } accept' 'UDP port 53'
	faults_on_a_node
	for name in "${servers[0]}" n2; do expect_diagnosis "$name"; done
	bundle_has_no_secrets
}
