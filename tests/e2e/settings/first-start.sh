# A new cluster is ready slightly before `kube-system` exists. The first server's own node must wait for that
# namespace, because it stores its join token there.
. "$(dirname "$0")/common.sh"

polled_twice() {
	(($(grep namespaces/kube-system server/audit/audit.log | grep -c '"code":404') >= 2))
}

mkdir /etc/kontiki
echo '{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata, users: [kontiki-run]}]}' >audit.yaml
cat >/etc/kontiki/config.yaml <<END
data-dir: $PWD/server
agent-data-dir: $PWD/agent
agent-config: $PWD/node.json
audit-policy-file: $PWD/audit.yaml
END
kontiki init
# Start the children of `kontiki run` separately, to remove the namespace in between.
start server "$KONTIKI" server --supervised
await_api server
# This is the last object that a new server creates.
await kubectl get service kube-dns --namespace kube-system
# The API refuses to delete this namespace, so delete its key.
kontiki store del /registry/core/namespaces/kube-system
await refuses NotFound kubectl get namespace kube-system
start agent "$KONTIKI" agent --supervised
await polled_twice
kubectl create namespace kube-system
await prints ' Ready ' kubectl get nodes
