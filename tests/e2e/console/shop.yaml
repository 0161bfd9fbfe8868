# A web server that exits if its database host is wrong, and a mock database that stores rows in a volume.
apiVersion: v1
kind: Namespace
metadata: { name: shop }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web, namespace: shop }
spec:
  replicas: 3
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: docker.io/library/kontiki-hello:1
          env: [{ name: DATABASE_HOST, value: db.orders }]
          resources: { requests: { cpu: 10m, memory: 8Mi } }
          readinessProbe: { tcpSocket: { port: 8080 }, periodSeconds: 1 }
          command:
            - sh
            - -c
            - |
              echo 'last search: <img src=x onerror="window.attacked=1">'
              echo "starting the shop, version 1"
              echo "connecting to $DATABASE_HOST:5432"
              [ "$DATABASE_HOST" = db.orders ] && exec hello
              echo "fatal: no such host: $DATABASE_HOST"
              exit 1
---
apiVersion: v1
kind: Namespace
metadata: { name: orders }
---
apiVersion: v1
kind: Service
metadata: { name: db, namespace: orders }
spec: { selector: { app: db }, ports: [{ port: 5432, targetPort: 8080 }] }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db, namespace: orders }
spec:
  serviceName: db
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: db
          image: docker.io/library/kontiki-hello:1
          volumeMounts: [{ name: data, mountPath: /data }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Mi } } }
