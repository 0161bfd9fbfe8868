# Hundreds of pods that wait for one provisioner do not keep the scheduler from binding other volumes.
without_node
fake_node "$NS" 1000
for class in broken:broken.example.com static:kubernetes.io/no-provisioner; do
	create <<-END
		{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $NS-${class%:*}}, provisioner: ${class#*:}, volumeBindingMode: WaitForFirstConsumer}
		---
		{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: ${class%:*}},
		 spec: {storageClassName: $NS-${class%:*}, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
	END
done
spec() { echo "{containers: [{}], volumes: [{name: data, persistentVolumeClaim: {claimName: $1}}]}"; }
create <<END
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $NS},
 spec: {storageClassName: $NS-static, accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /none}}}
---
{apiVersion: v1, kind: ReplicationController, metadata: {name: stuck}, spec: {replicas: 520, template: {metadata: {labels: {app: stuck}}, spec: $(spec broken)}}}
END
within 60 "the waiting pods" 520 field rc/stuck .status.replicas
sleep 5
spec static | pod other
within 20 "the node of a pod whose volume exists" "$NS" field pod/other .spec.nodeName
