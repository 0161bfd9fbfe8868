# Workloads for the cluster lifecycle test (life.sh). The database and site run on n1, which is never disrupted.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: database}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: database}
spec:
  selector: {matchLabels: {app: database}}
  template:
    # The servers may be destroyed during a backup. Its freeze must end before the clients time out.
    metadata: {labels: {app: database}, annotations: {volumes.kontiki.io/freeze-timeout: 3s}}
    spec:
      nodeSelector: {kubernetes.io/hostname: n1}
      terminationGracePeriodSeconds: 1
      containers:
        - name: redis
          image: tools:1
          command: [redis-server, --dir, /data, --appendonly, "yes", --protected-mode, "no"]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: database}}]
---
apiVersion: v1
kind: Service
metadata: {name: database}
spec:
  selector: {app: database}
  ports: [{port: 6379}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: site}
spec:
  replicas: 2
  selector: {matchLabels: {app: site}}
  template:
    metadata: {labels: {app: site}}
    spec:
      nodeSelector: {kubernetes.io/hostname: n1}
      terminationGracePeriodSeconds: 1
      containers:
        - name: web
          image: tools:1
          command: [sh, -c, "echo welcome >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
          readinessProbe: {httpGet: {port: 8080}, periodSeconds: 2, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: site}
spec:
  selector: {app: site}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec:
  defaultBackend: {service: {name: site, port: {number: 80}}}
---
# Runs on the site's node and on a server, from which requests cross the pod network. A client starts
# counting after every target has responded once.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [n1, s3]}]}]
      terminationGracePeriodSeconds: 1
      containers:
        - name: client
          image: tools:1
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
          command:
            - sh
            - -c
            - |
              expect() {
                pattern=$1; shift
                answer=$("$@" 2>&1)
                case $answer in $pattern) ;; *) echo "$(date +%T) $NODE: $*: $answer"; return 1 ;; esac
              }
              round() {
                expect welcome wget -q -T 10 -O - http://site
                expect welcome wget -q -T 10 -O - http://$NODE_IP
                row=$(cat /proc/sys/kernel/random/uuid)
                expect '[1-9]*' redis-cli -t 10 -h database rpush rows $row && echo $row >>/shared/rows.$NODE
              }
              while round | grep .; do sleep 0.2; done
              touch /tmp/counting
              while sleep 0.2; do round >>/shared/failed.$NODE; cat /proc/uptime >>/shared/times.$NODE; done
          readinessProbe: {exec: {command: [test, -e, /tmp/counting]}, periodSeconds: 5, timeoutSeconds: 10}
          volumeMounts: [{name: shared, mountPath: /shared}]
      volumes: [{name: shared, hostPath: {path: /shared}}]
---
# An admission webhook behind NAT. It denies every request, so its message proves that a server has reached it.
apiVersion: apps/v1
kind: Deployment
metadata: {name: webhook}
spec:
  selector: {matchLabels: {app: webhook}}
  template:
    metadata: {labels: {app: webhook}}
    spec:
      nodeSelector: {kubernetes.io/hostname: n2}
      terminationGracePeriodSeconds: 1
      containers:
        - name: webhook
          image: tools:1
          env:
            - name: ANSWER
              value: |
                while read -r line && [ ${#line} -gt 1 ]; do
                  case $line in [Cc]ontent-[Ll]ength:*) length=$(echo "$line" | tr -dc 0-9) ;; esac
                done
                body=$(head -c "$length" | jq -c '{apiVersion, kind, response: {uid: .request.uid, allowed: false, status: {message: "denied behind NAT"}}}')
                printf 'HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s' ${#body} "$body"
          command:
            - sh
            - -c
            - |
              echo "$ANSWER" >/tmp/answer
              echo listening
              exec socat OPENSSL-LISTEN:8443,fork,reuseaddr,verify=0,cert=/tls/tls.crt,key=/tls/tls.key 'EXEC:sh /tmp/answer'
          volumeMounts: [{name: tls, mountPath: /tls}]
      volumes: [{name: tls, secret: {secretName: webhook}}]
---
apiVersion: v1
kind: Service
metadata: {name: webhook}
spec:
  selector: {app: webhook}
  ports: [{port: 443, targetPort: 8443}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: webhook}
webhooks:
  - name: webhook.example.com
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {service: {namespace: default, name: webhook}, caBundle: CA_BUNDLE}
    rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]
    matchConditions: [{name: probe, expression: "object.metadata.name == 'probe'"}]
