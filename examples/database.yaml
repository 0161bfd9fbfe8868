# A stateful application: each pod stores its data in its own local persistent volume.
#
#   kubectl apply -f examples/database.yaml
#   kubectl exec log-0 -- cat /data/starts
#   kubectl delete pod log-0                 # the replacement pod uses the same volume
#   kubectl exec log-0 -- cat /data/starts   # both starts are there
#   kubectl delete -f examples/database.yaml && kubectl delete pvc -l app=log   # the data is erased a day after the claims
apiVersion: v1
kind: Service
metadata:
  name: log
spec:
  clusterIP: None
  selector: {app: log}
  ports: [{port: 8080}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: log
spec:
  serviceName: log
  replicas: 2
  selector:
    matchLabels: {app: log}
  template:
    metadata:
      labels: {app: log}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: server
        image: docker.io/library/kontiki-hello:1
        command: [sh, -c, "date >> /data/starts; exec httpd -f -p 8080 -h /data"]
        ports: [{containerPort: 8080}]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 1Gi}}
