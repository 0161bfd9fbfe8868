# Argo CD's core components in one pod. The test creates the Git repository in the first container.
{apiVersion: v1, kind: Namespace, metadata: {name: argocd}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: argocd}]
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: argocd-cm, namespace: argocd, labels: {app.kubernetes.io/part-of: argocd}}}
---
{apiVersion: v1, kind: Secret, metadata: {name: argocd-secret, namespace: argocd}, stringData: {server.secretkey: test}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: argocd, namespace: argocd}
spec:
  selector: {matchLabels: {app: argocd}}
  template:
    metadata: {labels: {app: argocd}}
    spec:
      containers:
        - name: repo-server
          image: software:1
          command: [argocd, --redis=localhost:6379, --revision-cache-expiration=1s]
          env: [{name: ARGOCD_BINARY_NAME, value: argocd-repo-server}, {name: ARGOCD_GPG_ENABLED, value: "false"}]
          readinessProbe: {tcpSocket: {port: 8081}, periodSeconds: 1}
        - name: controller
          image: software:1
          command:
            - argocd
            - --redis=localhost:6379
            - --repo-server=localhost:8081
            - --app-resync=5
            - --app-resync-jitter=0
            - --server-side-diff-enabled
          env: [{name: ARGOCD_BINARY_NAME, value: argocd-application-controller}]
          readinessProbe: {tcpSocket: {port: 8082}, periodSeconds: 1}
        - {name: redis, image: "software:1", command: [redis-server]}
---
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default, namespace: argocd}
spec:
  sourceRepos: ["*"]
  destinations: [{server: "*", namespace: "*"}]
  clusterResourceWhitelist: [{group: "", kind: Namespace}]
---
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata: {name: site, namespace: argocd}
spec:
  project: default
  source: {repoURL: "file:///tmp/repo", path: .}
  destination: {server: "https://kubernetes.default.svc", namespace: hello}
  syncPolicy: {automated: {prune: true, selfHeal: true}, syncOptions: [ServerSideApply=true]}
