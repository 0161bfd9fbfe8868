# The memory of an evicted pod's tmpfs is free only when its volumes are gone. No other pod is evicted meanwhile.
capacity=$(field node/node .status.capacity.memory)
# Pods get 400 MiB, and are evicted when less than 100 MiB of that is free.
restart_node "{\"systemReserved\": {\"memory\": \"$((${capacity%Ki} - 400 * 1024))Ki\"}}"
csi_driver 8
record pods
pod bystander <<<'containers: [resources: {requests: {memory: 20Mi}}]'
await 30 bystander Ready=True
create <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $NS},
 spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, claimRef: {namespace: $NS, name: slow}, csi: {driver: $NS, volumeHandle: slow}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: slow},
 spec: {accessModes: [ReadWriteOnce], storageClassName: "", volumeName: $NS, resources: {requests: {storage: 1Mi}}}}
END
within 20 "the claim" Bound field pvc/slow .status.phase
pod filler <<'END'
containers:
- sh: dd if=/dev/zero of=/memory/file bs=1M count=330; mark filled; idle
  volumeMounts: [{name: slow, mountPath: /slow}, {name: memory, mountPath: /memory}]
volumes: [{name: slow, persistentVolumeClaim: {claimName: slow}}, {name: memory, emptyDir: {medium: Memory}}]
END
await 60 filler reason=Evicted
sleep 15
expect "the other pod" Running "$(field pod/bystander .status.phase)"
