apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  greeting: {{ .Values.greeting | quote }}
  cluster: {{ .Capabilities.KubeVersion.Version | quote }}
  # Templates can look up existing cluster objects during rendering.
  found: {{ (lookup "v1" "Namespace" "" "default").metadata.name | quote }}
---
apiVersion: site.example.com/v1
kind: Page
metadata:
  name: {{ .Release.Name }}
spec:
  title: {{ .Values.greeting | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}
spec:
  replicas: {{ .Values.replicas }}
  selector: {matchLabels: {app: {{ .Release.Name }}}}
  template:
    metadata: {labels: {app: {{ .Release.Name }}}}
    spec:
      containers:
        - name: web
          image: {{ .Values.image }}
          readinessProbe: {httpGet: {path: /, port: 8080}}
