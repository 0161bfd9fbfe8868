# A pod reaches another pod through both addresses of a Service.
create <<'END'
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}},
 spec: {containers: [sh: echo hello >/tmp/index.html; httpd -p 8080 -h /tmp; idle]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web},
 spec: {ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
END
pod client <<<'containers: [{}]'
for host in "$(field service/web '.spec.clusterIPs[0]')" "[$(field service/web '.spec.clusterIPs[1]')]"; do
	within 30 "the response of $host" hello k exec client -- timeout 2 wget -q -O - "http://$host"
done
