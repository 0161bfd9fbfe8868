# The add-on's objects, keyed by kind. The command fills in kinds, names, files, the image and sizes.
ClusterRole:
  apiVersion: rbac.authorization.k8s.io/v1
  rules:
    - nonResourceURLs: [/metrics, /metrics/controller-manager, /metrics/etcd, /metrics/scheduler, /metrics/state]
      verbs: [get]
    - apiGroups: [""]
      resources: [nodes/metrics]
      verbs: [get]
    - apiGroups: [""]
      resources: [nodes]
      verbs: [list, watch]
ClusterRoleBinding:
  apiVersion: rbac.authorization.k8s.io/v1
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kontiki-prometheus}
  subjects: [{kind: ServiceAccount, namespace: kube-system, name: kontiki-prometheus}]
# Created in `default` to discover the servers. Endpoint discovery also requires access to the namespace's
# pods and services.
Role:
  apiVersion: rbac.authorization.k8s.io/v1
  rules:
    - apiGroups: [""]
      resources: [endpoints, pods, services]
      verbs: [list, watch]
RoleBinding:
  apiVersion: rbac.authorization.k8s.io/v1
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kontiki-prometheus}
  subjects: [{kind: ServiceAccount, namespace: kube-system, name: kontiki-prometheus}]
ServiceAccount:
  apiVersion: v1
# Prometheus has no authentication. Allow only its node, the servers (added by the command) and pods in
# namespaces with this label.
NetworkPolicy:
  apiVersion: networking.k8s.io/v1
  spec:
    podSelector: {matchLabels: {app.kubernetes.io/name: kontiki-prometheus}}
    policyTypes: [Ingress]
    ingress:
      - from: [{namespaceSelector: {matchLabels: {kontiki.io/prometheus-client: "true"}}}]
ConfigMap:
  apiVersion: v1
PersistentVolumeClaim:
  apiVersion: v1
  spec:
    accessModes: [ReadWriteOnce]
Deployment:
  apiVersion: apps/v1
  spec:
    replicas: 1
    strategy: {type: Recreate}
    selector: {matchLabels: {app.kubernetes.io/name: kontiki-prometheus}}
    template:
      metadata:
        labels: {app.kubernetes.io/name: kontiki-prometheus}
      spec:
        serviceAccountName: kontiki-prometheus
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          runAsGroup: 65534
          fsGroup: 65534
          fsGroupChangePolicy: OnRootMismatch
          seccompProfile: {type: RuntimeDefault}
        containers:
          - name: prometheus
            command: [/bin/prometheus]
            ports: [{name: http, containerPort: 9090}]
            readinessProbe: {httpGet: {path: /-/ready, port: http}, periodSeconds: 5, timeoutSeconds: 3}
            resources: {requests: {cpu: 50m, memory: 200Mi}}
            securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
            volumeMounts:
              - {name: configuration, mountPath: /etc/prometheus, readOnly: true}
              - {name: data, mountPath: /prometheus}
        volumes:
          - {name: configuration, configMap: {name: kontiki-prometheus}}
          - {name: data, persistentVolumeClaim: {claimName: kontiki-prometheus}}
Service:
  apiVersion: v1
  spec:
    selector: {app.kubernetes.io/name: kontiki-prometheus}
    ports: [{name: http, port: 9090, targetPort: http}]
