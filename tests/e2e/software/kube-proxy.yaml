# kube-proxy with the built-in role for it. The test replaces $HOST and $PORT with a server's address, because
# the `kubernetes` Service does not work until kube-proxy runs.
{apiVersion: v1, kind: ServiceAccount, metadata: {name: kube-proxy, namespace: kube-system}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kube-proxy}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:node-proxier"}
subjects: [{kind: ServiceAccount, name: kube-proxy, namespace: kube-system}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: kube-proxy, namespace: kube-system}
spec:
  selector: {matchLabels: {app: kube-proxy}}
  template:
    metadata: {labels: {app: kube-proxy}}
    spec:
      serviceAccountName: kube-proxy
      hostNetwork: true
      containers:
        - name: kube-proxy
          image: software:1
          # The nodes share the host's kernel, so the size of its conntrack table must not change.
          command: [kube-proxy, --proxy-mode=nftables, --hostname-override=$(NODE), --conntrack-max-per-core=0]
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: KUBERNETES_SERVICE_HOST, value: "$HOST"}
            - {name: KUBERNETES_SERVICE_PORT, value: "$PORT"}
          readinessProbe: {httpGet: {path: /healthz, port: 10256}, periodSeconds: 1}
          securityContext: {privileged: true}
