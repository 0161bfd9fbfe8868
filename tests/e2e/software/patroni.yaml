# Two PostgreSQL servers. Patroni elects their leader by an annotation of the Endpoints `db`, and writes its address there.
{apiVersion: v1, kind: Namespace, metadata: {name: patroni}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: patroni, namespace: patroni}
rules:
  - {apiGroups: [""], resources: [endpoints, pods, services], verbs: [get, list, watch, create, patch, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: patroni, namespace: patroni}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: patroni}
subjects: [{kind: ServiceAccount, name: default, namespace: patroni}]
---
{apiVersion: v1, kind: Service, metadata: {name: db, namespace: patroni}, spec: {ports: [{port: 5432}]}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: patroni, namespace: patroni}
data:
  patroni.yaml: |
    scope: db
    kubernetes: {namespace: patroni, use_endpoints: true, labels: {app: patroni}}
    restapi: {listen: "0.0.0.0:8008"}
    bootstrap:
      dcs: {loop_wait: 2, retry_timeout: 9, ttl: 20}
      initdb: [no-sync, {locale: C}]
    postgresql:
      listen: 0.0.0.0:5432
      bin_dir: /usr/lib/postgresql/17/bin
      data_dir: /data/postgresql
      pgpass: /tmp/pgpass
      parameters: {unix_socket_directories: /tmp, shared_buffers: 16MB, jit: "off"}
      pg_hba: [local all all trust, host all all all trust, host replication all all trust]
      authentication: {superuser: {username: postgres}, replication: {username: standby}}
      basebackup: {checkpoint: fast}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db, namespace: patroni}
spec:
  replicas: 2
  selector: {matchLabels: {app: patroni}}
  template:
    metadata: {labels: {app: patroni, cluster-name: db}}
    spec:
      securityContext: {runAsUser: 999, runAsGroup: 999}
      containers:
        - name: patroni
          image: software:1
          command: [patroni, /config/patroni.yaml]
          env:
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
            - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
          readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 1}
          volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: patroni}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
