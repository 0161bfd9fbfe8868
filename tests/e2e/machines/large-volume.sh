#!/usr/bin/env bash
# Backs up, moves and restores a busy volume on two nodes of this machine. Prints how long its writes paused,
# and fails if an acknowledged write is lost.
#
#   sudo KONTIKI=/path/to/kontiki tests/e2e/machines/large-volume.sh MEGABYTES DIRECTORY
#
# DIRECTORY selects the disk, which needs 3.2 times that size free.
if [ $$ != 1 ]; then
	work=$(mktemp -d -p "$(realpath "${2:?usage: $0 MEGABYTES DIRECTORY}")") || exit
	trap 'rm -rf "$work"' EXIT
	unshare --net --mount --uts --pid --kill-child --mount-proc --wd "$work" bash "$(realpath "$0")" "$1"
	exit
fi
. "$(dirname "$0")/../settings/common.sh"

# The volume has ten files of this many 8 KiB pages. A quarter of each page is random.
pages=$(($1 * 1000000 / 8192 / 10))
# Write n goes to file n % 10, at a tenth of this number. The prime scatters the writes without repeating a page.
page="n * 2654435761 % $((pages * 10))"
mkdir client
touch client/acknowledged
cat >client/write.sh <<END
trap exit TERM
until [ -e /data/filled ]; do sleep 1; done
n=\$(wc -l </client/acknowledged)
while sleep 0.05; do
	{ echo "write \$n"; head -c 2048 /dev/urandom; } |
		dd of=/data/\$((n % 10)) bs=8192 seek=\$(($page / 10)) iflag=fullblock conv=sync,notrunc,fsync status=none
	read -r now _ </proc/uptime
	echo "\$now" >>/client/acknowledged
	n=\$((n + 1))
done
END

acknowledged() { wc -l <client/acknowledged; }
has_written() { (($(acknowledged) > $1)); }
in_volume() { env -C "$(field "pv/$volume" .spec.local.path)" python3 -c "$1"; }

# COUNT: the volume has the first COUNT writes.
verify() {
	in_volume "import os
files = [os.open(str(name), os.O_RDONLY) for name in range(10)]
for n in range($1): assert os.pread(files[n % 10], 32, $page // 10 * 8192).startswith(b'write %d\n' % n), n
print('all $1 writes are present')"
}

# VERB [FLAG...]: runs a volume command. Sets `before` to the number of writes before the longest pause.
measure() {
	local first start=$SECONDS pause
	first=$(acknowledged)
	kontiki volume "$@" "$volume"
	await has_written "$(acknowledged)"
	read -r pause before < <(awk -v first="$first" 'NR > first && $1 - last > max { max = $1 - last; at = NR - 1 }
		{ last = $1 } END { print max, at }' client/acknowledged)
	echo "$1: $((SECONDS - start)) s, $(($(acknowledged) - first)) writes, longest pause $pause s"
}

kontiki up --quiet --agents 2 --kubeconfig kubeconfig --image images/hello.tar
kubectl create -f - <<END
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: $(($1 * 2))M}}}}],
  template: {metadata: {labels: {app: db}}, spec: {
  securityContext: {runAsUser: 0}, volumes: [{name: client, hostPath: {path: "$PWD/client"}}],
  containers: [{name: db, image: "$image", command: [sh, -e, /client/write.sh],
    volumeMounts: [{name: data, mountPath: /data}, {name: client, mountPath: /client}]}]}}}}
END
await kubectl exec db-0 -- true
volume=$(field pvc/data-db-0 .spec.volumeName)
in_volume "import os
for name in range(10):
    with open(str(name), 'wb') as file: file.writelines(os.urandom(2048) + bytes(6144) for _ in range($pages))
os.sync()
open('filled', 'w')"
await has_written 100

kubectl annotate pod db-0 --overwrite volumes.kontiki.io/freeze-timeout=10ms
refuses 'were not frozen' kontiki volume backup "$volume"
kubectl annotate pod db-0 --overwrite volumes.kontiki.io/freeze-timeout=5m
measure backup
backed_up=$before backup=$(kontiki volume list "$volume" | awk 'NR == 2 { print $1 }')
measure move
verify "$(acknowledged)"
await kontiki volume purge "$volume.epoch-0" --force
measure restore --overwrite --backup "$backup"
verify "$backed_up"
