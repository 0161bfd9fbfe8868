#!/usr/bin/env bash
# Checks that a binary opens the server data directories and backups of all releases. Requires root.
#
#   KONTIKI=BINARY data-directories.sh check
#   KONTIKI=BINARY data-directories.sh create     writes fixtures/VERSION.tar.gz; see docs/releasing.md
#
# Never replace the fixture of a published release. The private keys in a fixture protect only its test data.
[ $$ = 1 ] || exec unshare --uts --net --pid --mount-proc --kill-child "$0" "$@"
fixtures=$(realpath "$(dirname "$0")")/fixtures
. "$(dirname "$0")/../machines/common.sh"

scratch=$(mktemp -d)
trap '[ $? = 0 ] || tail -n 40 "$scratch/log"; rm -rf "$scratch"' EXIT
ip link set lo up
ip address add 192.0.2.1/32 dev lo

k() { "$kubectl" --kubeconfig "$scratch/kubeconfig" --cache-dir "$scratch/cache" --request-timeout 20s "$@"; }

is_ready() {
	"$KONTIKI" kubeconfig --data-dir server --api-server https://127.0.0.1:6443 >"$scratch/kubeconfig" && k get --raw /readyz
}

start() {
	"$KONTIKI" server --data-dir "$PWD/server" --advertise 192.0.2.1 --audit-log-path /dev/null --backup-interval 0 &>>"$scratch/log" &
	await "the server is ready" is_ready
}

# SIGNAL
stop() {
	kill -s "$1" $!
	wait $! 2>/dev/null || [ "$1" = KILL ]
}

# Prints selected fields only, because later versions may add defaults.
contents() {
	k get secret,configmap,service,deployment,widget fixture --output \
		'jsonpath={range .items[*]}{.kind} {.metadata.uid} {.data}{.spec.clusterIP} {..nodePort}{..image}{"\n"}{end}'
}

create() {
	local fixture
	fixture=$fixtures/$("$KONTIKI" version | cut -d ' ' -f 2).tar.gz
	[ ! -e "$fixture" ] || fail "$fixture already exists"
	# The server records its host name and the path of its data directory.
	hostname fixture
	mount --bind "$scratch" /var/opt
	cd /var/opt
	start
	k apply --server-side --filename "$fixtures/../objects.yaml"
	k wait --for condition=Established crd/widgets.example.com
	"$KONTIKI" backup now --data-dir server
	# A clean shutdown flushes the objects to RocksDB. The last object is only in the Raft log, which must be
	# replayed.
	stop TERM
	start
	await "custom resources are served" k get widgets
	k create --filename - <<<'{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "fixture"}, "data": 7}'
	contents >expected
	stop KILL
	# machine.json binds the directory to this machine, and RocksDB's LOG files describe it. The reserves hold no
	# data.
	tar --numeric-owner --exclude machine.json --exclude 'LOG*' --exclude '*-reserve' --exclude socket -czf "$fixture" server expected
}

# Makes the test independent of the date by extending the CA certificates, with the same keys. The server
# renews the others.
renew_authorities() {
	local ca
	for ca in server/pki/{ca,store-ca}; do
		openssl verify -CAfile "$ca.crt" "$ca.crt" &>/dev/null && openssl x509 -in "$ca.crt" -checkend 86400 >/dev/null ||
			openssl x509 -in "$ca.crt" -signkey "$ca.key" -days 3650 -out "$ca.crt"
	done
}

check() {
	local fixture=''
	for fixture in "$fixtures"/*.tar.gz; do
		say "opening ${fixture##*/}"
		cd "$(mktemp -d -p "$scratch")"
		tar --touch -xzf "$fixture"
		"$KONTIKI" backup verify server/backups --key-file server/pki/backup.key
		renew_authorities
		start
		await "custom resources are served" k get widgets
		expect "stored objects" "$(<expected)" contents
		k create secret generic new --from-literal key=value
		stop TERM
		start
		await "custom resources are served" k get widgets
		expect "stored objects after a restart" "$(<expected)" contents
		k get secret new
		stop TERM
	done
	[ -n "$fixture" ] || fail "no fixtures found"
}

case ${1:-} in
create | check) "$1" ;;
*) fail "usage: data-directories.sh create|check" ;;
esac
