# Exposes the site from site.yaml through a Gateway, with TLS and an HTTP-to-HTTPS redirect. Requires the CRDs of the
# Gateway API (see docs/networking.md) and a certificate:
#
#   kubectl apply -f examples/site.yaml -f examples/gateway.yaml
#   openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=www.example.com -addext subjectAltName=DNS:www.example.com -keyout key.pem -out cert.pem
#   kubectl -n site create secret tls www --cert cert.pem --key key.pem
#   kubectl -n site get gateway
#   curl --cacert cert.pem --resolve www.example.com:443:<ADDRESS> https://www.example.com/
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: kontiki
spec:
  controllerName: kontiki.io/gateway
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: site
  namespace: site
spec:
  gatewayClassName: kontiki
  listeners:
    - name: http
      protocol: HTTP
      port: 80
      hostname: www.example.com
    - name: https
      protocol: HTTPS
      port: 443
      hostname: www.example.com
      tls:
        certificateRefs:
          - name: www
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: redirect
  namespace: site
spec:
  parentRefs:
    - name: site
      sectionName: http
  rules:
    - filters:
        - type: RequestRedirect
          requestRedirect:
            scheme: https
            statusCode: 301
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: site
  namespace: site
spec:
  parentRefs:
    - name: site
      sectionName: https
  rules:
    - backendRefs:
        - name: site
          port: 80
