# A website exposed through an Ingress, in a namespace that denies all other inbound traffic.
#
#   kubectl apply -f examples/site.yaml
#   kubectl -n site get ingress
#   curl --resolve site.example.com:80:<ADDRESS> http://site.example.com/
#
# For TLS, create a certificate and uncomment `tls` below:
#
#   openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=site.example.com -addext subjectAltName=DNS:site.example.com -keyout key.pem -out cert.pem
#   kubectl -n site create secret tls site --cert cert.pem --key key.pem
apiVersion: v1
kind: Namespace
metadata:
  name: site
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: site
  namespace: site
spec:
  replicas: 2
  selector:
    matchLabels:
      app: site
  template:
    metadata:
      labels:
        app: site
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
---
apiVersion: v1
kind: Service
metadata:
  name: site
  namespace: site
spec:
  selector:
    app: site
  ports:
    - name: http
      port: 80
      targetPort: http
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: site
  namespace: site
spec:
  # tls:
  #   - hosts: [site.example.com]
  #     secretName: site
  rules:
    - host: site.example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: site
                port:
                  name: http
---
# Allows traffic only from pods in this namespace and from the ingress proxy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: site
  namespace: site
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: kube-system
          podSelector:
            matchLabels:
              app.kubernetes.io/name: kontiki-ingress
