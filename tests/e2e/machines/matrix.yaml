# The application of matrix.sh. Every node runs one pod of each Deployment. For each request, the front end
# resolves the back end's Service and calls it, so most requests cross between nodes.
apiVersion: apps/v1
kind: Deployment
metadata: {name: front}
spec:
  replicas: 3
  selector: {matchLabels: {app: front}}
  template:
    metadata: {labels: {app: front}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: front}}}
      containers:
        - name: web
          image: tools:1
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 5}
          command:
            - sh
            - -c
            - |
              trap exit TERM
              mkdir -p /tmp/cgi-bin
              printf '#!/bin/sh\necho\nexec wget -qO- -T 4 http://back/\n' >/tmp/cgi-bin/call
              chmod +x /tmp/cgi-bin/call
              httpd -f -h /tmp & wait
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: back}
spec:
  replicas: 3
  selector: {matchLabels: {app: back}}
  template:
    metadata: {labels: {app: back}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: back}}}
      containers:
        - name: web
          image: tools:1
          readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 2, timeoutSeconds: 5}
          command: [sh, -c, "trap exit TERM; { seq 1000; echo complete; } >/tmp/index.html; httpd -f -h /tmp & wait"]
---
{apiVersion: v1, kind: Service, metadata: {name: front}, spec: {type: NodePort, selector: {app: front}, ports: [{port: 80, nodePort: 30080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: back}, spec: {selector: {app: back}, ports: [{port: 80}]}}
---
# The API client updates this object.
{apiVersion: v1, kind: ConfigMap, metadata: {name: written}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: writer}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: edit}
subjects: [{kind: ServiceAccount, name: default, namespace: default}]
