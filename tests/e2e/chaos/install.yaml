# The install manifest of in-cluster.py, without its CRD. Like a Helm chart, it does not create its namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: shop}
webhooks:
  - name: databases.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: shop, name: webhook}}
    rules: [{apiGroups: [example.com], apiVersions: [v1], operations: [CREATE], resources: [databases]}]
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: webhook, namespace: shop}
spec: {secretName: webhook}
---
apiVersion: v1
kind: Service
metadata: {name: webhook, namespace: shop}
spec: {selector: {app: shop}, ports: [{port: 443, targetPort: webhook}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: settings, namespace: shop}
data: {job: backup}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: shop}
rules: [{apiGroups: [example.com], resources: ["*"], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: shop}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: shop}
subjects: [{kind: ServiceAccount, namespace: shop, name: operator}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      serviceAccountName: operator
      containers:
        - {name: sidecar, image: sidecar}
        - name: manager
          image: shop
          args: [--namespace=$(NAMESPACE)]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports: [{name: webhook, containerPort: 9443}]
          volumeMounts:
            - {name: certificate, mountPath: /tmp/serving-certs}
            - {name: settings, mountPath: /shop}
            - {name: scratch, mountPath: /var/log}
      volumes:
        - {name: certificate, secret: {secretName: webhook}}
        - {name: settings, configMap: {name: settings}}
        - {name: scratch, emptyDir: {}}
