# An update changes the addresses of a dual-stack Service only by an explicit change to SingleStack.
service() { echo "{apiVersion: v1, kind: Service, metadata: {name: $1}, spec: {ports: [port: 80], $2}}"; }
addresses() { field "service/$1" '.spec.clusterIPs[*]'; }
for name in a b c; do service $name 'ipFamilyPolicy: RequireDualStack' | create; done

before=$(addresses a)
service a "ipFamilyPolicy: RequireDualStack, clusterIP: ${before% *}" | k replace --filename - >/dev/null
expect "a replace that names only clusterIP" "$before" "$(addresses a)"
refused "another second address" 'may not change' \
	k patch service a --type json --patch '[{"op": "replace", "path": "/spec/clusterIPs/1", "value": "fd00:10:96::78"}]'

before=$(addresses b)
k patch service b --patch '{"spec": {"ipFamilyPolicy": "SingleStack"}}' >/dev/null
expect "a change to SingleStack" "${before% *}" "$(addresses b)"

before=$(addresses c)
refused "dropping an address" SingleStack k patch service c --type merge --patch "{\"spec\": {\"clusterIPs\": [\"${before% *}\"]}}"
refused "SingleStack with two families" DualStack create < <(service d 'ipFamilyPolicy: SingleStack, ipFamilies: [IPv4, IPv6]')
