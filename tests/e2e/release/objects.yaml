# The objects that data-directories.sh stores in a new fixture.
apiVersion: v1
kind: Secret
metadata: {name: fixture}
stringData: {password: encrypted-at-rest}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: fixture}
data: {greeting: hello}
---
apiVersion: v1
kind: Service
metadata: {name: fixture}
spec:
  type: NodePort
  selector: {app: fixture}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: fixture}
spec:
  selector: {matchLabels: {app: fixture}}
  template:
    metadata: {labels: {app: fixture}}
    spec: {containers: [{name: web, image: "web:1"}]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
