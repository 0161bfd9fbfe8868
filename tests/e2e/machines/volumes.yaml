# The workloads of volumes.sh: PostgreSQL on a local volume, and a stateless site with a replica on each node.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres}
spec:
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      containers:
        - name: postgres
          image: tools:1
          env: [{name: PGDATA, value: /data/pg}]
          command:
            - sh
            - -ec
            - |
              if [ ! -d $PGDATA ]; then
                initdb --username postgres --auth trust --data-checksums
                echo 'host all all all trust' >>$PGDATA/pg_hba.conf
              fi
              postgres -h '*' -k /tmp -c max_wal_size=128MB -c jit=off &
              # The official image's stop signal is also SIGINT.
              trap 'kill -INT $!; wait' TERM
              wait $!
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data, annotations: {volumes.kontiki.io/backup-interval: "0"}}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: VOLUME_SIZE}}
---
apiVersion: v1
kind: Service
metadata: {name: postgres}
spec:
  type: NodePort
  selector: {app: postgres}
  ports: [{port: 5432, nodePort: 30432}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  replicas: 0
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: site}}}
      containers:
        - name: web
          image: tools:1
          command: [sh, -c, "echo welcome >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec:
  type: NodePort
  selector: {app: site}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec:
  defaultBackend: {service: {name: site, port: {number: 80}}}
