# A typical log collector: it tails /var/log/containers, parses the pod and namespace from the file name,
# and fetches labels from the API.
{apiVersion: v1, kind: Namespace, metadata: {name: logging}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: logging}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: default, namespace: logging}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: rsyslog, namespace: logging}
data:
  rsyslog.conf: |
    global(workDirectory="/tmp")
    module(load="imfile")
    module(load="mmkubernetes" kubernetesurl="https://kubernetes.default.svc"
      tls.cacert="/var/run/secrets/kubernetes.io/serviceaccount/ca.crt" tokenfile="/var/run/secrets/kubernetes.io/serviceaccount/token")
    input(type="imfile" file="/var/log/containers/*.log" tag="kubernetes" addmetadata="on")
    template(name="line" type="string" string="%$!kubernetes!pod_name% app=%$!kubernetes!labels!app% %msg%\n")
    action(type="mmkubernetes")
    action(type="omfile" file="/tmp/collected" template="line")
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: rsyslog, namespace: logging}
spec:
  selector: {matchLabels: {app: rsyslog}}
  template:
    metadata: {labels: {app: rsyslog}}
    spec:
      containers:
        - name: rsyslog
          image: software:1
          command: [rsyslogd, -n, -f, /config/rsyslog.conf]
          volumeMounts: [{name: logs, mountPath: /var/log, readOnly: true}, {name: config, mountPath: /config}]
      volumes: [{name: logs, hostPath: {path: /var/log}}, {name: config, configMap: {name: rsyslog}}]
