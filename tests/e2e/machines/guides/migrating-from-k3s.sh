migrate_workloads() {
	page_skip 'install' 'it needs Velero'
	page_skip 'backup create' 'it needs Velero'
	page_skip 'backup logs' 'it needs Velero'
	page_skip 'ConfigMap' 'it needs Velero'
	page_skip '--for=create' 'it needs Velero'
	page_skip 'restore create' 'it needs Velero'
	page_skip 'restore describe' 'it needs Velero'
}

# Both clusters run Kontiki, because the command needs only `kubectl exec` from k3s.
copy_a_volume() {
	local name number=10 list='cd /data && stat -c "%n %u:%g %a" . * && sha256sum *'
	for name in k3s kontiki; do
		new_machine $name $((++number))
		as_operator $name "sudo kontiki install && sudo kontiki kubeconfig >/shared/$name.yaml"
		k $name create namespace shop
		await "the namespace accepts pods" k $name -n shop get serviceaccount default
		k $name -n shop create -f - <<-END
			---
			{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
			  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
			---
			{apiVersion: v1, kind: Pod, metadata: {name: copy}, spec: {
			  containers: [{name: main, image: "tools:1", volumeMounts: [{name: data, mountPath: /data}]}],
			  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}
		END
		await "the pod runs" k $name -n shop exec copy -- true
	done
	k k3s -n shop exec copy -- sh -ec 'cd /data; head -c 20000000 /dev/urandom >table; chown 999:998 table; chmod 660 table'
	on kontiki 'cp /shared/*.yaml ~operator'
	page kontiki 'tar'
	expect "the copy" "$(k k3s -n shop exec copy -- sh -c "$list")" k kontiki -n shop exec copy -- sh -c "$list"
}
