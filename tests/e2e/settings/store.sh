# The flags of a store member, and the commands that correspond to etcdctl.
. "$(dirname "$0")/common.sh"

# NAME PATTERN: waits for the output of a command that runs until it is killed, and kills it.
streams() {
	await prints "$2" cat "$1.log"
	kill "${running[$1]}"
	unset "running[$1]"
}

# NAME: prints the ID of a member.
member_id() {
	kontiki store member list --consistency s | grep "$1" | cut -d , -f 1
}

create_certificates
touch index
openssl ca -gencrl -cert ca.crt -keyfile ca.key -md sha256 -crldays 1 -out ca.crl -name ca \
	-config <(printf '[ca]\ndatabase=index\ncrl_extensions=crl\n[crl]\nauthorityKeyIdentifier=keyid\n')
openssl pkey -in tls.key -pubout -out tls.pub
start first kontiki store --name first --data-dir first --log-level debug --log-format json \
	--listen-client-urls https://0.0.0.0:2479 --advertise-client-urls https://127.0.0.1:2479 \
	--listen-peer-urls https://0.0.0.0:2480 --initial-advertise-peer-urls https://127.0.0.1:2480 \
	--initial-cluster first=https://127.0.0.1:2480 --initial-cluster-token other --listen-metrics-urls http://127.0.0.1:2481 \
	--heartbeat-interval 200 --election-timeout 3000 --snapshot-count 1 --auto-compaction-mode revision \
	--auto-compaction-retention 1000 --replace-damaged=false --backup-dir backups --backup-interval 2s --backup-retention 1h \
	--max-txn-ops 2 --max-request-bytes 4096 --max-concurrent-streams 10 --max-concurrent-connections 100 \
	--grpc-keepalive-interval 0 --grpc-keepalive-timeout 0 --warning-apply-duration 0 --warning-unary-request-duration 0 \
	--watch-progress-notify-interval 1s --corrupt-check-time 1s --upgrade-delay 0 --enable-grpc-gateway=false \
	--cert-file tls.crt --key-file tls.key --trusted-ca-file ca.crt --client-cert-auth --client-crl-file ca.crl \
	--client-cert-allowed-hostname example.test --auth-token jwt,sign-method=ES256,priv-key=tls.key,pub-key=tls.pub \
	--auth-token-ttl 60 --bcrypt-cost 4 --peer-cert-file tls.crt --peer-key-file tls.key --peer-trusted-ca-file ca.crt \
	--peer-client-cert-auth --peer-crl-file ca.crl --peer-cert-allowed-cn test --tls-max-version TLS1.2 \
	--peer-client-cert-file tls.crt --peer-client-key-file tls.key --cipher-suites TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
await kontiki store put a 1 --endpoints 127.0.0.1:2479 --cacert ca.crt --cert tls.crt --key tls.key --insecure-transport=false \
	--dial-timeout 30s --command-timeout 30s --keepalive-time 30s --keepalive-timeout 30s --max-request-bytes 1000 --max-recv-bytes 1000
prints etcd_server_has_leader curl -fsS http://127.0.0.1:2481/metrics
grep -q '^{.*DEBUG' first.log
export ETCDCTL_{DIAL,COMMAND}_TIMEOUT=60s ETCDCTL_ENDPOINTS=https://127.0.0.1:2479 ETCDCTL_CERT=tls.crt ETCDCTL_KEY=tls.key
prints x61 kontiki store get a --insecure-skip-tls-verify --hex
export ETCDCTL_CACERT=ca.crt
refuses 'too large' kontiki store put large "$(seq 2000)"
start watch kontiki store watch idle --progress-notify
streams watch progress

kontiki store member add second --peer-urls https://127.0.0.1:2580 --learner
start second kontiki store --name second --initial-cluster-state existing --initial-cluster-token other \
	--initial-cluster first=https://127.0.0.1:2480,second=https://127.0.0.1:2580 --listen-peer-urls https://0.0.0.0:2580 \
	--initial-advertise-peer-urls https://127.0.0.1:2580 --listen-client-urls https://127.0.0.1:2579 --cert-file tls.crt \
	--key-file tls.key --peer-cert-file tls.crt --peer-key-file tls.key --peer-trusted-ca-file ca.crt \
	--peer-cert-allowed-hostname example.test --heartbeat-interval 200 --election-timeout 3000
second=$(member_id :2580)
await kontiki store member promote "$second"
kontiki store member update "$second" --peer-urls https://192.0.2.1:2580
await prints :2579 kontiki store endpoint health --cluster
prints :2579 kontiki store endpoint status --cluster --output table
prints :2579 kontiki store endpoint hashkv --cluster --rev 2
prints 'nothing to defragment' kontiki store defrag --cluster
await kontiki store endpoint move-leader "$second" --cluster
# A removed member exits.
unset 'running[second]'
await kontiki store member remove "$second"
await lacks second kontiki store member list
lacks . kontiki store alarm list
kontiki store alarm disarm
refuses 'invalid downgrade target' kontiki store downgrade validate 3.5
refuses 'invalid downgrade target' kontiki store downgrade enable 3.5
kontiki store downgrade cancel

kontiki store user add root --new-user-password old
kontiki store user passwd root --interactive=false <<<secret
kontiki store user add test --no-password
kontiki store user add other --interactive=false <<<secret
kontiki store user grant-role root root
kontiki store role add reader
kontiki store role grant-permission reader read a --prefix
kontiki store role grant-permission reader read x --from-key
kontiki store user grant-role test reader
prints 'prefix a' kontiki store user get test --detail
kontiki store auth enable
prints true kontiki store auth status --user root --password secret
kontiki store get a
refuses 'permission denied' kontiki store put a 2

echo '{name: plain, data-dir: plain}' >plain.yaml
start plain kontiki store --config-file plain.yaml
await kontiki store put source/key mirrored --endpoints http://127.0.0.1:2379
start mirror kontiki store make-mirror 127.0.0.1:2479 --endpoints http://127.0.0.1:2379 --prefix source/ --dest-prefix a/ --rev 2 \
	--max-txn-ops 2 --dest-cacert ca.crt --dest-cert tls.crt --dest-key tls.key --dest-insecure-transport=false \
	--dest-user root --dest-password secret
await prints mirrored kontiki store get a/key
streams mirror ^
start mirror kontiki store make-mirror http://127.0.0.1:2379 --prefix a/ --no-dest-prefix
await prints mirrored kontiki store get key --endpoints http://127.0.0.1:2379
streams mirror ^

kontiki store auth disable --user root:secret
kontiki store role revoke-permission reader a --prefix
kontiki store role revoke-permission reader x --from-key
lacks '\[' kontiki store role get reader
kontiki store user revoke-role test reader
kontiki store role delete reader
kontiki store user delete other
lacks reader kontiki store role list
lacks other kontiki store user list
await prints '[0-9]' kontiki store snapshot list backups
stop first
kontiki store snapshot verify backups
backup=$(kontiki store snapshot list backups | awk 'END { print $1 }')
kontiki store snapshot restore backups --backup "$backup" --data-dir from-backup
unset ETCDCTL_{ENDPOINTS,CACERT,CERT,KEY}

# The mirrors wrote revisions 2 and 3.
kontiki store put x1 one
kontiki store put x2 two
prints two kontiki store put x2 three --prev-kv
prints '^two$' kontiki store get x --from-key --rev 5 --limit 1 --order descend --sort-by modify --consistency s --print-value-only
prints '^x2$' kontiki store get x --prefix --keys-only --min-create-rev 5 --max-create-rev 5 --min-mod-rev 6 --max-mod-rev 6
prints 'Count" : 1' kontiki store get x --prefix --at 4 --count-only --output fields
prints three kontiki store diff x --prefix --from 5 --to 6
prints three kontiki store del x --prefix --prev-kv
kontiki store undelete x --prefix --at 5 --force
prints two kontiki store get x2
start past kontiki store watch x2 --rev 6 --prev-kv
streams past 'two.*three'
watch_from_input() { exec kontiki store watch --interactive < <(echo watch x1 --rev 4 && sleep 1000); }
start input watch_from_input
streams input one
prints SUCCESS kontiki store txn --interactive <<<$'value("x1") = "one"\n\nput x3 four\n\n'
lease=$(kontiki store lease grant 600 | cut -d ' ' -f 2)
kontiki store put x3 --lease "$lease" --ignore-value
kontiki store put x3 five --ignore-lease
prints x3 kontiki store lease timetolive "$lease" --keys
prints 600 kontiki store lease keep-alive "$lease" --once
prints "$lease" kontiki store lease list
kontiki store lease revoke "$lease"
prints locked kontiki store lock --ttl 60 lock echo locked
start candidate kontiki store elect election proposal
start observer kontiki store elect election --listen
streams observer proposal
streams candidate proposal

time=$(date -u +%FT%T.%3NZ)
kontiki store snapshot save etcd.db --etcd
kontiki store snapshot save snapshot
prints revision kontiki store snapshot status snapshot --output json
prints hash kontiki store snapshot hashkv snapshot --rev 5 --output json
kontiki store compact 6 --physical
refuses compacted kontiki store get x1 --rev 5
prints PASS kontiki store check datascale --load m --keys 100 --prefix scale/ --auto-compact --auto-defrag
# The verdict, and with it the exit status, depends on the speed of the machine.
prints Throughput echo "$(kontiki store check perf --load m --duration 1s --prefix perf/ --auto-compact --auto-defrag || true)"
stop plain
kontiki store defrag --data-dir plain
kontiki store snapshot save offline --data-dir plain
kontiki store snapshot restore etcd.db --data-dir from-etcd --skip-hash-check
kontiki store snapshot restore snapshot --data-dir from-time --time "$time"
kontiki store snapshot restore snapshot --data-dir restored --name restored --revision 6 --bump-revision 100 --mark-compacted \
	--initial-cluster restored=http://127.0.0.1:2680 --initial-advertise-peer-urls http://127.0.0.1:2680 --initial-cluster-token new
start restored kontiki store --name restored --data-dir restored --initial-cluster-token new --listen-peer-urls http://127.0.0.1:2680 \
	--listen-client-urls https://127.0.0.1:2679 --cert-file tls.crt --key-file tls.key --tls-min-version TLS1.3
await prints three kontiki store get x2 --endpoints https://127.0.0.1:2679 --cacert ca.crt
refuses 'alert' curl -sS --cacert ca.crt --tls-max 1.2 https://127.0.0.1:2679/health
stop restored
