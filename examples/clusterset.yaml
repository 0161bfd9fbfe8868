# One application across a cluster set: six replicas divided among the clusters, behind one DNS name.
#
#   examples/clusterset.sh up
#   kubectl --context a apply -f examples/clusterset.yaml
#   kubectl --context a -n shop get placement,deployment
#   kubectl --context b -n shop exec deployment/web -- wget -qO- web.shop.svc.clusterset.local
apiVersion: v1
kind: Namespace
metadata:
  name: shop
---
apiVersion: multicluster.kontiki.io/v1alpha1
kind: Placement
metadata:
  name: web
  namespace: shop
spec:
  objects:
    - {group: apps, resource: deployments, name: web}
    - {resource: services, name: web}
    - {group: multicluster.x-k8s.io, resource: serviceexports, name: web}
  strategy: Divide
  failover:
    # The default is five minutes.
    returnAfterSeconds: 15
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  namespace: shop
spec:
  replicas: 6
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
    spec:
      containers:
        - name: web
          image: docker.io/library/kontiki-hello:1
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
          lifecycle:
            # Other clusters see a pod's termination slightly later than this one.
            preStop:
              sleep:
                seconds: 3
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
spec:
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata:
  name: web
  namespace: shop
