# The commands that operate on a local cluster.
. "$(dirname "$0")/common.sh"

prints profile kontiki version
prints clusterset kontiki completion bash
echo 'mirrors: {}' >registries.yaml
cluster=$PWD/.kontiki
lacks . kontiki up --data-dir "$cluster" --kubeconfig kubeconfig --isolated --cluster-cidr 10.50.0.0/16 --service-cidr 10.60.0.0/20 \
	--image images/hello.tar --private-registry registries.yaml --disable ingress --history-window 1h --upgrade-delay 1h --quiet
run_pod
await fetch web web
await prints '^\{' kontiki status --output json
await kontiki doctor --data-dir "$cluster" --bundle bundle.tar.gz
tar -tf bundle.tar.gz
prints https://localhost:7443 kontiki console --no-browser --console-address localhost:7443
cp /bin/busybox busybox
kontiki image build-hello other.tar --name example.test/other:2 --page-version 2 --busybox busybox
kontiki image import other.tar --data-dir "$cluster"
kontiki image rm example.test/other:2 --force --data-dir "$cluster"
gzip <other.tar | kontiki image import - --data-dir "$cluster" | grep 'other:2 sha256:'
prints example.test/other:2 kontiki image list --data-dir "$cluster"

await prints '^\{.*listening' kontiki logs --all-namespaces --selector run=web --container web --since 1h --until 1s \
	--grep listen --tail 1 --output json --kubeconfig kubeconfig --context "$(kubectl config current-context)"
start follow kontiki logs web --namespace default --follow
await grep listening follow.log
kill "${running[follow]}"
unset 'running[follow]'

revision=(-n shop -o 'jsonpath={.metadata.resourceVersion}')
kubectl create namespace shop
first=$(kubectl create configmap a --from-literal key=one "${revision[@]}")
second=$(kubectl patch configmap a -p '{"data": {"key": "two"}}' "${revision[@]}")
prints "$second" kontiki history configmap --all-namespaces --from "$first" --to "$second" --limit 5 --all --output json
prints two kontiki diff configmap --all-namespaces --from "$first" --to "$second" --all --output json
prints two kontiki diff configmap/a --namespace shop --from "$first"
kontiki rollback configmap/a --namespace shop --before "$second" --unchanged-since "$second" --dry-run --output json
prints two kubectl -n shop get configmap a -o yaml
kubectl -n shop create secret generic b --from-literal key=one
kontiki rollback namespace/shop --to "$first" --prune
refuses NotFound kubectl -n shop get secret b
kontiki history secret/b --namespace shop --purge
kubectl -n shop delete configmap a
kontiki undelete configmap/a --namespace shop --dry-run --output json
kontiki undelete configmap/a --namespace shop --to "$second"
prints two kubectl -n shop get configmap a -o yaml
kontiki kubeconfig --at "$first" >past
prints 'key: one' kubectl --kubeconfig past -n shop get configmap a -o yaml

echo 'groups: [{name: own, rules: [{alert: OwnAlert, expr: up == 0}]}]' >rules.yaml
kontiki addon enable prometheus --container-image example.test/other:2 --rules rules.yaml --interval 5s --storage 1 --alertmanager alerts.test:9093
prints OwnAlert kubectl get configmaps -A -o yaml
prints prometheus kontiki addon list
kontiki addon disable prometheus --delete-data
await lacks prometheus kubectl get pvc -A

for user in a b c; do
	kontiki kubeconfig --user $user --group team >$user
	prints team kubectl --kubeconfig $user auth whoami
	kubectl --kubeconfig $user config view --raw -o 'jsonpath={..client-certificate-data}' | base64 -d >$user.crt
done
kontiki certificate revoke a.crt
kontiki certificate revoke --serial "$(openssl x509 -in b.crt -noout -serial | cut -d = -f 2)"
kontiki certificate revoke --user c
prints ' c$' kontiki certificate list
for user in a b c; do await refuses 'Unauthorized|logged in|revoked' kubectl --kubeconfig $user get --raw /api; done

kubectl create secret generic kept --from-literal key=one
kontiki encryption rewrite
kontiki rotate encryption-key --dry-run
kontiki rotate encryption-key
kontiki rotate service-account-key --dry-run
kontiki rotate service-account-key --now
kubectl get secret kept
kontiki backup now
kontiki backup key >backup.key
prints server-1 kontiki backup list
kontiki backup verify --key-file backup.key

start simulated kontiki simulate --nodes 2 --data-dir "$cluster" --api-server https://127.0.0.1:6443 --first 7 --own-watches 0 --zones 0 \
	--label rack=a --no-taint --cpus 3 --memory-gib 5 --max-pods 9
echo '{"first": 20}' >simulated.json
start configured kontiki simulate --config simulated.json
await prints '"cpu":"3".*"pods":"9"' field node/sim-8 .status.capacity
kubectl run simulated --image a --overrides '{"spec": {"nodeSelector": {"rack": "a"}}}'
await kubectl wait --for condition=Ready pod/simulated node/sim-20
stop simulated configured
lacks 'panicked at' cat .kontiki/*/*/log
lacks . kontiki down --data-dir "$cluster" --delete-data --quiet

echo '{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.example.test},
  spec: {group: example.test, scope: Cluster, names: {kind: Widget, plural: widgets},
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}' >crd.yaml
rm -f kubeconfig
start ephemeral kontiki up --ephemeral --kubeconfig kubeconfig --crds crd.yaml --servers 3 --simulated-nodes 1
await kubectl get widgets,nodes
stop ephemeral
prints leader kontiki up --ephemeral --no-controllers --no-scheduler --disable-admission-plugins ServiceAccount --fault-commands <<<leader

assets=$(kontiki envtest --with-controllers --simulated-nodes 1 --cache-dir cache)
echo admin,admin,1,system:masters >tokens.csv
create_certificates
start etcd "$assets/etcd" --listen-client-urls=http://127.0.0.1:2379
start apiserver "$assets/kube-apiserver" --etcd-servers=http://127.0.0.1:2379 --secure-port=6444 --cert-dir=. \
	--tls-cert-file=tls.crt --tls-private-key-file=tls.key --client-ca-file=ca.crt --token-auth-file=tokens.csv
await prints node-1 curl -fsS --cacert ca.crt --oauth2-bearer admin https://127.0.0.1:6444/api/v1/nodes
stop apiserver etcd
