# The volume commands, on two nodes.
. "$(dirname "$0")/common.sh"

kontiki up --agents 2 --kubeconfig kubeconfig --image images/hello.tar
kubectl create -f - <<END
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}},
  volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}],
  template: {metadata: {labels: {app: db}}, spec: {terminationGracePeriodSeconds: 1,
  containers: [{name: db, image: "$image", volumeMounts: [{name: data, mountPath: /data}]}]}}}}
END
await kubectl exec db-0 -- touch /data/saved
volume=$(field pvc/data-db-0 .spec.volumeName) first=$(field pod/db-0 .spec.nodeName)
second=$(kubectl get nodes -o name | cut -d / -f 2 | grep -vx "$first")
kontiki volume backup --all
prints "$volume" env -C / KUBECONFIG= kontiki volume list --kubeconfig "$KUBECONFIG"
backup=$(kontiki volume list "$volume" | awk 'NR == 2 { print $1 }')
kubectl exec db-0 -- touch /data/later
refuses overwrite kontiki volume restore "$volume"
prints "$second" kontiki volume move --all --dry-run
kontiki volume move --node "$first" --to-node "$second"
await prints later kubectl exec db-0 -- ls /data
prints 'not protected.*Created backup' kontiki volume backup --node "$second"
prints data-db-0 kontiki volume restore --all --overwrite --dry-run
prints data-db-0 kontiki volume restore --node "$second" --overwrite --dry-run
kontiki volume restore "$volume" --backup "$backup" --to-node "$first" --overwrite
await prints '^saved$' kubectl exec db-0 -- ls /data
refuses 'no operation is running' kontiki volume cancel --all
kubectl annotate pod db-0 'volumes.kontiki.io/pre-backup=["sh", "-c", "touch /data/blocked; sleep 1000"]'
refuses '[Cc]ancel' kontiki volume backup "$volume" &
await kubectl exec db-0 -- test -e /data/blocked
kontiki volume cancel --node "$first"
wait $!

kontiki backup key >backup.key
kontiki volume password "$volume" --key-file backup.key >password
prints "$backup" restic snapshots --password-file password --repo "$(dirname "$(find .kontiki -path "*/$volume/config")")"
await prints 'trash.*trash' kontiki volume list --local
mapfile -t trashed < <(kontiki volume list --local | awk '/trash/ { print $2 }')
refuses permanently kontiki volume purge "${trashed[0]}"
kontiki volume purge "${trashed[0]}" --force
prints PersistentVolume kontiki volume recover "${trashed[1]}"
lacks trash kontiki volume list --local
