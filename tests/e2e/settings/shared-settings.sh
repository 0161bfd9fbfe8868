# The files, services and checks for settings that are both flags (flags.sh) and JSON keys (files.sh).
# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.

ip address add 2001:db8::1/64 dev eth0 nodad
ip route add default via 2001:db8::250
create_certificates
start receiver /usr/bin/python3 "$here/receiver.py"
receiver=https://127.0.0.1:9443 proxy=http://127.0.0.1:3128
pods=10.50.0.0/16,fd00:50::/56 services=10.60.0.0/20,fd00:60::/112

for name in token audit; do
	cat >$name-webhook.yaml <<-END
		clusters: [{name: a, cluster: {server: "$receiver/$name", certificate-authority: $PWD/ca.crt}}]
		users: [{name: a, user: {}}]
		contexts: [{name: a, context: {cluster: a, user: a}}]
		current-context: a
	END
done
echo '{apiVersion: kubescheduler.config.k8s.io/v1, kind: KubeSchedulerConfiguration,
  profiles: [{schedulerName: default-scheduler}, {schedulerName: second}]}' >scheduler.yaml
echo "{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{resources: [configmaps],
  providers: [{aesgcm: {keys: [{name: own-key, secret: '$(openssl rand -base64 32)'}]}}, {identity: {}}]}]}" >encryption.yaml
echo '{apiVersion: apiserver.config.k8s.io/v1, kind: AuthenticationConfiguration, jwt: [{
  issuer: {url: "https://oidc.test", audiences: [console]}, claimMappings: {username: {claim: sub, prefix: "oidc:"}}}]}' >authentication.yaml
echo '{apiVersion: apiserver.config.k8s.io/v1, kind: AuthorizationConfiguration,
  authorizers: [{type: RBAC, name: rbac}, {type: Node, name: node}]}' >authorization.yaml
echo '{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, resources: [{resources: [configmaps]}]}]}' >audit.yaml
echo 'mirrors: {mirrored.test: {endpoint: ["http://mirror.test"]}}' >registries.yaml
echo 'static,static-user,1' >tokens.csv
echo 'Authorization: for-logs' >headers
echo secret >oidc-secret
mkdir manifests
echo '{apiVersion: v1, kind: ConfigMap, metadata: {name: from-manifest, namespace: default}}' >manifests/a.yaml

# CURL_FLAGS...: prints the user that the API sees, connecting by the additional name to the virtual IP.
user_of() {
	curl -sS --cacert keys/ca.crt --resolve api.test:6444:192.0.2.9 "$@" \
		--json '{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}' \
		https://api.test:6444/apis/authentication.k8s.io/v1/selfsubjectreviews
}

check_shared_settings() {
	await prints static-user user_of --oauth2-bearer static
	await prints webhook-user user_of --oauth2-bearer remote
	grep -q '/token.*authentication.k8s.io/v1"' receiver.log
	prints issuer.test kubectl get --raw /.well-known/openid-configuration
	await kubectl get configmap from-manifest
	await grep '"get".*from-manifest' audit.json
	await grep 'POST /audit' receiver.log
	# A token makes the server fetch the keys of its issuer.
	prints Unauthorized user_of --oauth2-bearer "$(printf %s '{"alg":"RS256"}' | base64).$(printf %s '{"iss":"https://oidc.test"}' | base64).AAAA"
	await grep 'CONNECT oidc.test' receiver.log
	await prints '<html' curl -fsSk https://192.0.2.1:7444/
	refuses NotFound kubectl get storageclass local-path

	prints '10\.50\..*fd00:50:' field pod/web .status.podIPs
	prints '^10\.60\.' field service/web .spec.clusterIP
	await fetch web web
	prints '^test://1$' field "node/$node" .spec.providerID
	prints '^a$' field "node/$node" .metadata.labels.rack
	prints dedicated field "node/$node" .spec.taints
	prints uninitialized field "node/$node" .spec.taints
	prints '^50$' field "node/$node" .status.capacity.pods
	prints 'public key' wg
	await grep 'POST /otlp.*for-logs' receiver.log
	await grep 'POST /pods/_bulk.*for-logs' receiver.log
	kubectl run pulled --image mirrored.test/a --overrides '{"spec": {"schedulerName": "second", "tolerations": [{"operator": "Exists"}]}}'
	await grep 'http://mirror.test' receiver.log
	await grep 'CONNECT mirrored.test' receiver.log
}
