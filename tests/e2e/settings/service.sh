# `kontiki run` with the settings that its unprivileged server and the commands on its machine depend on.
. "$(dirname "$0")/common.sh"

overlay /usr/local
install "$KONTIKI" /usr/local/bin/kontiki
ln -sf /usr/local/bin/kontiki /run/bin
mkdir /etc/kontiki
echo static,static-user,1 >tokens.csv
cat >/etc/kontiki/config.yaml <<END
data-dir: $PWD/server
agent-data-dir: $PWD/agent
agent-config: $PWD/node.json
listen: 0.0.0.0:6444
listen-etcd: 0.0.0.0:2479
console-listen: 0.0.0.0:444
virtual-ip: 192.0.2.9
cluster-cidr: 10.50.0.0/16
service-cidr: 10.60.0.0/20
backup-location: $PWD/backups
token-auth-file: $PWD/tokens.csv
node-label: {rack: a}
upgrade-key: $(kontiki release keygen release.key)
END
prints 'server, agent' kontiki config check
kontiki init
start service kontiki run
await_api server https://192.0.2.9:6444
run_pod
await fetch web web
await prints '<html' curl -fsSk https://192.0.2.1:444/
await kontiki status
prints :2479 kontiki store endpoint health
prints ' --listen 0.0.0.0:6444 ' kontiki token create --server --print-join-command
lacks ' --listen' kontiki token create --print-join-command

cat "$KONTIKI" - <<<new >new
chmod +x new
kontiki release sign new --secret-key release.key
kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}}'
prints "$node" kontiki upgrade new --skip lost --timeout 10m --no-wait --dry-run
prints 'no upgrade' kontiki upgrade --status

# As if the node had joined before its machine became a server.
kubectl label node "$node" node-role.kubernetes.io/control-plane-
kontiki backup now
kontiki backup key >backup.key
lacks 'exited' cat service.log
stop service
rm -r server tokens.csv
kontiki restore backups --key-file backup.key --allow-path "$PWD" --no-start
test -e tokens.csv
start service kontiki run
await_api server https://192.0.2.9:6444
await fetch web web
await prints "$node" kubectl get nodes --selector node-role.kubernetes.io/control-plane
kubectl delete pod web
kontiki leave --node-only
refuses NotFound kubectl get node "$node"
stop service

# Neither command starts the service, so systemd need not be real.
mkdir -p /run/systemd/system
ln -s /bin/true /run/bin/systemctl
kontiki install --no-start --max-pods 50
grep -q max-pods /etc/kontiki/config.yaml
prints "leave --server-name $node" kontiki uninstall --force
test ! -e server/store
