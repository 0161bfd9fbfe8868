#!/usr/bin/env bash
# Moves and recovers the local volume of a busy PostgreSQL, on machines with systemd and with an S3 server. It
# needs root.
#
#   KONTIKI=target/release/kontiki [DATA_MB=1024] [CHAPTERS="install load move"] [KEEP=1] tests/e2e/machines/volumes.sh
#
# s1, s2 and s3 are both servers and nodes. The machine `client` is outside the cluster and sends its requests
# to s2. Data loss fails the test immediately. A measurement above its limit fails the test at the end. All
# disks are in memory and need about eight times DATA_MB. KEEP leaves the machines running after a failure. To
# run further chapters on them, set MACHINES.
. "$(dirname "$0")/common.sh"

chapters=${CHAPTERS-install load benchmark move machine_loss machine_return reboot cluster_loss two_nodes}
data_mb=${DATA_MB:-1024}
export MACHINES_PACKAGES=postgresql-17 MACHINES_DISK_MB=$((4096 + 4 * data_mb))
claim=default/data-postgres-0
entry=192.168.50.12
location=s3://backups/kontiki
s3_flags="--backup-s3-endpoint $s3_endpoint --backup-s3-credentials-file /etc/kontiki/s3-credentials"
database="host=$entry port=30432 user=postgres dbname=postgres connect_timeout=2 tcp_user_timeout=5000 keepalives_idle=1 keepalives_interval=1"
missed=()

k() { "$machine" run s2 kubectl --kubeconfig /etc/kontiki/kubeconfig --server https://127.0.0.1:6443 --request-timeout 20s "$@"; }
sql() { "$machine" run client timeout $((4 * patience)) psql "$database" -qAtc "$1"; }
now_ms() { date +%s%3N; }
holder() { k get pod postgres-0 --output 'jsonpath={.spec.nodeName}'; }
volume() { k get pvc "${claim#*/}" --output 'jsonpath={.spec.volumeName}'; }

# FIELD: prints the `time` or the `snapshot` of the newest backup.
last_backup() {
	k get volumebackups --output json | on client "jq -er '[.items[].spec | .time |= fromdate] | max_by(.time).$1'"
}

# WHAT VALUE [LIMIT]
figure() {
	echo "$1: $2${3:+ (limit $3)}" | tee -a "$MACHINES/figures" >&2
	(($2 <= ${3:-$2})) || missed+=("$1, at load $(cut -d' ' -f1 /proc/loadavg);")
}

# COMMAND...: runs the command and timestamps each output line, to show how long each step takes.
timed() {
	local line
	"$@" 2>&1 | while read -r line; do echo "$(date -u +%T.%3N) $line"; done >&2
}

# NAME: starts a machine with an address derived from its name, such as 192.168.50.12 for s2.
new_machine() {
	"$machine" start "$1" "192.168.50.1${1#s}"
	on "$1" "ln -s /host$KONTIKI ~operator/kontiki; ln -s /host$KONTIKI /usr/bin/kontiki"
	give_s3_credentials "$1"
}

# ---- The database

# Commits 20 transactions per second. Each also updates a random row in the large table, so that every backup
# must reread the table's files. The ID and time of each acknowledged transaction are logged to /shared/rows.
start_writer() {
	cat >"$MACHINES/shared/write.sql" <<-END
		with changed as (update bulk set updates = updates + 1 where id = (select random(1, $((data_mb * 1024)))))
		insert into ledger values (gen_random_uuid()) returning id, (extract(epoch from clock_timestamp()) * 1000)::bigint \watch 0.05
	END
	"$machine" run client systemd-run --quiet --unit writer \
		sh -c "while sleep 0.2; do /usr/lib/postgresql/*/bin/psql '$database' -qAtF ' ' -f /shared/write.sql >>/shared/rows; done"
	await_writes
}

has_written_since() { awk -v since="$1" '$2 > since { found = 1 } END { exit !found }' "$MACHINES/shared/rows"; }
await_writes() { await "the database accepts writes" has_written_since "$(now_ms)"; }

# SINCE_MS: prints the longest time between two transactions.
downtime_ms() {
	awk -v since="$1" '$2 > since && $2 - last > max { max = $2 - last } { last = $2 } END { print max + 0 }' "$MACHINES/shared/rows"
}

# Accepts the loss of the rows between the last backup and now. The database must be down.
accept_loss() { echo "${1}000 $(now_ms)" >>"$MACHINES/accepted-losses"; }

# [BEFORE_MS]: every acknowledged row exists, unless its loss was accepted, and the tables and indexes are intact.
check_database() {
	awk -v before="${1:-$(now_ms)}" 'FILENAME ~ /losses$/ { lost[$1] = $2; next }
		{ for (from in lost) if ($2 >= from + 0 && $2 <= lost[from]) next } $2 < before { print $1 }' \
		"$MACHINES"/{accepted-losses,shared/rows} | sort >"$MACHINES/expected"
	[ -s "$MACHINES/expected" ] || fail "no row was acknowledged"
	sql 'select id from ledger' | sort >"$MACHINES/found"
	expect "lost rows" '' comm -23 "$MACHINES"/{expected,found}
	expect "the large table" "$((data_mb * 1024))|0" sql 'select count(*), sum(updates) - (select count(*) from ledger) from bulk'
	on client "/usr/lib/postgresql/*/bin/pg_amcheck --install-missing --heapallindexed '$database'"
	say "$(wc -l <"$MACHINES/expected") rows, none lost; pg_amcheck has passed"
}

# ---- The site

ready_replicas() {
	k get pods --selector app=site --output 'jsonpath={range .items[*]}{.spec.nodeName} {.status.conditions[?(@.type=="Ready")].status}{"\n"}{end}' |
		grep ' True$'
}

# [EXCLUDED_NODE]
has_all_replicas() { (($(ready_replicas | grep -vc "^${1:-} ") == 3)); }

# NAME CURL_ARGUMENTS: starts five requests a second, and records when each failed one began, and why it
# failed.
start_probe() {
	local request="curl --silent --show-error --fail-with-body --max-time 1 --write-out ' connect=%{time_connect} tls=%{time_appconnect}' $2"
	await "the $1 responds" on client "$request"
	echo "while sleep 0.2; do (now=\$(date +%s%3N); out=\$($request 2>&1) || echo \$now \$out) & done >>/shared/failed.$1" \
		>"$MACHINES/shared/probe.$1"
	: >"$MACHINES/shared/failed.$1"
	on client "systemd-run --quiet --unit probe-$1 bash /shared/probe.$1"
}

# MACHINE LABEL: cuts the machine's power and measures how long the API and the website take to recover.
cut_and_measure() {
	local began probe last token
	prints "^$1 " ready_replicas >/dev/null || fail "the site has no replica on $1"
	token=$(k create token probe)
	start_probe Service "http://$entry:30080"
	start_probe Ingress "http://$entry"
	start_probe API "--insecure --oauth2-bearer $token -X PATCH -H Content-Type:application/merge-patch+json \
		-d '{\"data\": {\"n\": \"'\$RANDOM'\"}}' https://$entry:6443/api/v1/namespaces/default/configmaps/probe"
	began=$(now_ms)
	say "cutting the power of $1"
	"$machine" cut "$1"
	await "the site has all its replicas" has_all_replicas "$1"
	figure "$2: ms until the Deployment has all its replicas" $(($(now_ms) - began)) 45000
	on client 'systemctl stop "probe-*"'
	for probe in API:2000 Service:10000 Ingress:10000; do
		last=$(sort -n - "$MACHINES/shared/failed.${probe%:*}" <<<"$began" | tail -n 1 | cut -d' ' -f1)
		sort -n "$MACHINES/shared/failed.${probe%:*}" | tail -n 8 | awk -v began="$began" '{ $1 = "  at " ($1 - began) " ms:"; print }' >&2
		figure "$2: ms until the last failed ${probe%:*} request" $((last - began)) "${probe#*:}"
	done
}

# ---- The comparison with restic

# MACHINE REPOSITORY ARGUMENTS: runs restic with its defaults, directly against S3.
stock_restic() {
	on "$1" "AWS_ACCESS_KEY_ID=kontiki AWS_SECRET_ACCESS_KEY=secret restic --quiet --password-file /shared/password --repo s3:$s3_endpoint/backups/$2 $3"
}

# The anonymous memory of Kontiki and restic on all machines, followed by restic's share.
memory_mb() {
	local file
	for file in "$MACHINES"/*/pid; do cat "/proc/$(<"$file")"/root/proc/[0-9]*/status 2>/dev/null || true; done |
		awk '/^Name:/ { counts = /kontiki|restic/; is_restic = /restic/ } counts && /^RssAnon:/ { kb += $2; restic += is_restic * $2 }
			END { print int(kb / 1024), int(restic / 1024) }'
}

# COMMAND...: prints the command's duration in milliseconds and the peak growth of `memory_mb`. The growth
# is at least restic's own memory, because Kontiki may meanwhile release the buffers of an earlier operation.
measure() {
	local base began peak sampler status=0
	base=$(memory_mb) began=$(now_ms)
	while memory_mb; do sleep 0.25; done >"$MACHINES/memory" &
	sampler=$!
	timed "$@" || status=$?
	kill $sampler
	peak=$(awk -v base="${base% *}" '{ print ($1 - base > $2 ? $1 - base : $2), $2 }' "$MACHINES/memory" | sort -n | tail -n 1)
	echo $(($(now_ms) - began)) "${peak% *}"
	say "memory grew from ${base% *} MB by ${peak% *} MB, of which restic used ${peak#* }"
	return $status
}

# OPERATION OURS STOCK: compares two results of `measure`.
compare() {
	figure "$1: ms, with ${3% *} for restic" "${2% *}" $((${3% *} * 3 / 2))
	figure "$1: MB, with ${3#* } for restic" "${2#* }" $((${3#* } * 3 / 2))
}

# ---- Chapters

chapter_install() {
	local name token
	touch "$MACHINES"/{accepted-losses,figures}
	"$machine" start client 192.168.50.20
	start_s3 client
	for name in s1 s2 s3; do new_machine $name; done
	as_operator s1 "sudo kontiki install --backup-location $location $s3_flags"
	token=$(book s1 'sudo kontiki token create --server')
	for name in s2 s3; do
		as_operator $name "sudo kontiki install --join $(address s1) --token $token --server --backup-location $location $s3_flags"
	done
	book s1 'sudo kontiki backup key > %' /shared/backup.key
	k create configmap probe
	k create serviceaccount probe
	k create rolebinding probe --clusterrole edit --serviceaccount default:probe
	# The database starts on s3 and later moves to s1. As the first server, s1 is the leader, so losing it is the
	# worst case.
	k cordon s1 s2
	sed "s/VOLUME_SIZE/$((1024 + 2 * data_mb))Mi/" "$here/volumes.yaml" | k apply --filename -
	await "PostgreSQL runs" sql 'select 1'
	k uncordon s1 s2
	k scale deployment site --replicas 3
	await "the site runs" has_all_replicas
}

# A row takes a kilobyte, and compresses to half of that.
chapter_load() {
	book s2 'sudo kontiki volume backup %' $claim
	sql "create table ledger (id uuid primary key);
		create table bulk as select id, 0 as updates,
			(select string_agg(encode(sha512(int4send(id) || int4send(part)), 'hex'), '') from generate_series(1, 7) part) as filler
			from generate_series(1, $((data_mb * 1024))) id;
		alter table bulk add primary key (id)"
	sql 'vacuum (freeze, analyze)'
	sql checkpoint
	figure "database: MB" "$(sql "select pg_database_size('postgres') >> 20")"
	start_writer
}

# Both tools back up the whole database while it is in use, and restore the same snapshot. PostgreSQL must
# also start on restic's copy.
chapter_benchmark() {
	local ours stock began time pg_ctl='runuser -u nobody -- /usr/lib/postgresql/*/bin/pg_ctl --silent --pgdata /srv/restored/data/pg'
	on client "printf volume/$(volume) | openssl dgst -sha256 -hmac \"\$(grep ^AGE-SECRET-KEY /shared/backup.key)\" -r | cut -d' ' -f1 >/shared/password"
	stock_restic s3 stock init
	stock=$(measure stock_restic s3 stock "backup $(k get pv "$(volume)" --output 'jsonpath={.spec.local.path}')")
	began=$(now_ms)
	ours=$(measure on s2 "kontiki volume backup $claim")
	compare backup "$ours" "$stock"
	await_writes
	figure "backup: ms frozen" "$(downtime_ms "$began")"

	prints "$claim on s3, last backup: 0h[0-9]+m ago(\$|; last error)" book s2 'sudo kontiki status' || fail "the volume is not protected"
	time=$(last_backup time)
	stock=$(measure stock_restic client "kontiki/volumes/$(volume)" "restore $(last_backup snapshot) --target /srv/restored")
	on client "chmod 755 /srv/restored; rm /srv/restored/data/pg/postmaster.pid; $pg_ctl start --log /tmp/log --options '-k /tmp'"
	database='host=/tmp user=postgres dbname=postgres' check_database "$began"
	on client "$pg_ctl stop; rm -r /srv/restored; systemctl stop writer"

	accept_loss "$time"
	ours=$(measure on s2 "kontiki volume restore $claim --overwrite")
	compare restore "$ours" "$stock"
	start_writer
	check_database
}

chapter_move() {
	local began
	began=$(now_ms)
	timed as_operator s2 "sudo kontiki volume move $claim --to-node s1"
	await_writes
	figure "move: ms in total" $(($(now_ms) - began))
	figure "move: ms of downtime" "$(downtime_ms "$began")" 15000
	awk -v since="$began" '$2 > since && $2 - last > 1000 { printf "@%.3f\n@%.3f\n", last / 1000, $2 / 1000 } { last = $2 }' "$MACHINES/shared/rows" |
		date -u -f - '+%T.%3N a pause in the writes begins or ends'
	k get events --sort-by .lastTimestamp --output custom-columns=:.lastTimestamp,:.reason,:.message | tail -n 20 || true
	k logs postgres-0 --tail 10 || true
	expect "the database's node" s1 holder
	check_database
}

has_backup_since() { (($(last_backup time) > $1)); }

chapter_machine_loss() {
	local began
	began=$((EPOCHSECONDS - 1))
	k annotate --overwrite pvc "${claim#*/}" volumes.kontiki.io/backup-interval=1m
	patience=$((2 * patience)) await "a scheduled backup exists" has_backup_since "$began"
	k annotate pvc "${claim#*/}" volumes.kontiki.io/backup-interval-
	cut_and_measure s1 "three nodes"
	accept_loss "$(last_backup time)"
	began=$(now_ms)
	prints 'up to [1-9] min of writes were lost' book s2 'sudo kontiki volume restore --node %' s1 || fail "the volume was not restored"
	await_writes
	figure "recovery: ms from the command to the first write" $(($(now_ms) - began))
	check_database
}

chapter_machine_return() {
	"$machine" start s1
	await "the old copy is in the trash" prints "$(volume).epoch-" on s1 'kontiki volume list --local'
	on s1 "! pgrep -x postgres && test ! -e $(k get pv "$(volume)" --output 'jsonpath={.spec.local.path}')" || fail "s1 still uses its copy"
	check_database
}

chapter_reboot() {
	local name began
	name=$(holder) began=$(now_ms)
	# The shutdown may kill the command.
	on "$name" 'systemctl reboot' || true
	await "$name has shut down" test ! -e "$MACHINES/$name/pid"
	figure "reboot: ms to shut down" $(($(now_ms) - began)) 45000
	"$machine" start "$name"
	await_writes
	await "PostgreSQL reports a clean shutdown" prints 'database system was shut down at' k logs postgres-0
	check_database
}

# The volume moves after the cluster backup, so the restored cluster must discover the newest volume backup
# from the backup location.
chapter_cluster_loss() {
	local name time began
	book s2 'sudo kontiki backup now'
	as_operator s2 "sudo kontiki volume move $claim --to-node s1"
	await_writes
	book s2 'sudo kontiki volume backup %' $claim
	time=$(last_backup time)
	for name in s1 s2 s3; do "$machine" destroy $name; done
	accept_loss "$time"
	new_machine s2
	began=$(now_ms)
	as_operator s2 "sudo ./kontiki restore $location --key-file /shared/backup.key $s3_flags"
	k taint node s1 s3 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute
	patience=$((2 * patience)) await_writes
	figure "cluster restore: ms from the command to the first write" $(($(now_ms) - began))
	k delete node s1 s3
	check_database
}

chapter_two_nodes() {
	new_machine s4
	book s4 'sudo kontiki install --join % --token %' $entry "$(book s2 'sudo kontiki token create')"
	k delete pods --selector app=site
	await "the site runs" has_all_replicas
	# Probing starts about 15 s after a node joins (docs/nodes.md), and its first success is not observable.
	sleep 15
	cut_and_measure s4 "two nodes"
}

describe() {
	k get nodes,pods,pv,backuplocations,volumebackups,volumeoperations,volumetasks --output wide
	k get events | tail -n 30
	k logs postgres-0 --tail 20
	cat "$MACHINES/figures"
}

[ -e "${MACHINES:-}/pid" ] || begin 3600
for chapter in $chapters; do
	say "==== $chapter"
	"chapter_$chapter"
done
cat "$MACHINES/figures"
((${#missed[@]} == 0)) || fail "above the limit: ${missed[*]}"
say "passed: $chapters"
