# A server and an agent with every flag that does not involve joining.
. "$(dirname "$0")/common.sh"
. "$here/shared-settings.sh"

printf 'aws_access_key_id = key-id\naws_secret_access_key = secret\n' >s3-credentials
start server kontiki server --name first --data-dir server --pki-dir keys --listen 0.0.0.0:6444 --advertise 192.0.2.1 \
	--virtual-ip 192.0.2.9 --tls-san api.test --peer first=https://192.0.2.1:2480 --listen-peer 192.0.2.1:2480 \
	--listen-etcd 127.0.0.1:2479 --cluster-cidr $pods --service-cidr $services --cloud-provider external \
	--pod-encryption wireguard --scheduler-config scheduler.yaml --controllers '*,-cronjob' --manifests-dir manifests \
	--disable local-storage --prometheus $proxy --history-window 2m --history-retention 1d,pods=1h,secrets=0 \
	--history-size-mb 1 --upgrade-delay 0s --https-proxy $proxy --no-proxy 127.0.0.1 \
	--encryption-provider-config encryption.yaml --authentication-config authentication.yaml \
	--service-account-issuer https://issuer.test --token-auth-file tokens.csv --console-listen 0.0.0.0:7444 \
	--console-address console.test:443 --console-oidc-client-id console --console-oidc-client-secret-file oidc-secret \
	--console-oidc-scopes groups --authentication-token-webhook-config-file token-webhook.yaml \
	--authentication-token-webhook-version v1 --requestheader-client-ca-file ca.crt --requestheader-allowed-names test \
	--authorization-config authorization.yaml --concurrency-limit 50 --audit-policy-file audit.yaml \
	--audit-log-path audit.json --audit-log-maxsize 1 --audit-log-maxbackup 0 --audit-log-maxage 0 \
	--audit-webhook-config-file audit-webhook.yaml --backup-location s3://bucket/prefix --backup-interval 1h \
	--backup-retention 1 --backup-s3-endpoint $receiver --backup-s3-region north --backup-s3-ca-file ca.crt \
	--backup-s3-credentials-file s3-credentials
await_api server https://192.0.2.1:6444
kontiki kubeconfig --data-dir server --node "$node" --address 192.0.2.1 --out node-keys
start agent kontiki agent --config node.json --name "$node" --data-dir "$PWD/agent" --address 192.0.2.1 \
	--secondary-address 2001:db8::1 --api-server https://192.0.2.1:6444 --pki-dir node-keys --cluster-cidr $pods \
	--service-cidr $services --cloud-provider external --pod-encryption wireguard --provider-id test://1 \
	--node-label rack=a --node-taint dedicated=a:NoSchedule --system-reserved cpu=50m --kube-reserved cpu=25m \
	--pod-max-pids -1 --max-pods 50 --retained-logs-size 10Mi --retained-logs-age 1h --logs-otlp-url $receiver/otlp \
	--logs-otlp-headers headers --logs-elasticsearch-url $receiver/pods/_bulk --logs-elasticsearch-headers headers \
	--logs-ca ca.crt --disable local-storage --http-proxy $proxy --https-proxy $proxy --no-proxy 127.0.0.1 \
	--private-registry registries.yaml
run_pod
check_shared_settings
prints 925m field "node/$node" .status.allocatable.cpu
prints proxy-user user_of --cert tls.crt --key tls.key -H 'X-Remote-User: proxy-user'
prints own-key kontiki encryption status --data-dir server --port 6444
await prints first kontiki status --data-dir server
start simulated kontiki simulate --data-dir server --nodes 1
await kubectl get node sim-1
stop simulated

# The receiver denies S3 requests. `machines/life.sh` uses a real S3 server.
refuses 403 kontiki backup now --data-dir server
grep -q '/bucket.*key-id/[0-9]*/north/' receiver.log
refuses 403 kontiki backup list s3://listed --backup-s3-endpoint $receiver --backup-s3-region south \
	--backup-s3-ca-file ca.crt --backup-s3-credentials-file s3-credentials
grep -q '/listed.*key-id/[0-9]*/south/' receiver.log

stop agent
kubectl delete nodes --all
kontiki rotate ca --data-dir server
stop server
kontiki agent --clean-up --data-dir "$PWD/agent" --name "$node" --api-server https://192.0.2.1:6444 \
	--cluster-cidr $pods --service-cidr $services
lacks table nft list tables
