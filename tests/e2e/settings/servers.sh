# The commands that change the servers of a cluster, and the clusters of a set.
. "$(dirname "$0")/common.sh"

for n in 2 3 4 5; do ip address add 192.0.2.$n/24 dev eth0; done
first=(--data-dir first --advertise 192.0.2.1 --listen 192.0.2.1:6444)
kontiki init --data-dir first
start first kontiki server "${first[@]}"
await_api first https://192.0.2.1:6444
await prints 'ready.*192.0.2.1:6444' kontiki status --data-dir first
prints 'join https://192.0.2.1' kontiki token create --data-dir first --ttl 0 --description forever --print-join-command
kontiki token delete --data-dir first "$(kontiki token list --data-dir first | awk '/forever/ { print $1 }')"
lacks forever kontiki token list --data-dir first
token=$(kontiki token create --data-dir first --server)
for n in 2 3 4; do
	start server-$n kontiki server --name server-$n --data-dir server-$n --join 192.0.2.1:6444 --token "$token" \
		--advertise 192.0.2.$n --listen 192.0.2.$n:6444
	await_api server-$n https://192.0.2.$n:6444
done
refuses 'appears to be running' kontiki leave --data-dir server-2 --port 6444 --server-name server-4
kontiki leave --data-dir server-2 --port 6444 --server-name server-4 --force
# A removed server exits.
wait "${running[server-4]}" || true
unset 'running[server-4]'
lacks server-4 kontiki status --data-dir server-2 --port 6444
stop server-3
settings server joined.json <<END
{"hasJoined": true}
END
start server-3 kontiki server --config joined.json --data-dir server-3 --advertise 192.0.2.3 --listen 192.0.2.3:6444
await_api server-3 https://192.0.2.3:6444
stop server-3
await kontiki leave --data-dir server-2 --port 6444 --server-name server-3
kubectl --server https://192.0.2.1:6444 create configmap kept
stop server-2 first
kontiki restore --from-survivor --data-dir first --force
kontiki adopt --data-dir first --force
start first kontiki server "${first[@]}"
await_api first https://192.0.2.1:6444
kubectl get configmap kept
kubectl create -f - <<<'{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "lost"}}'
kontiki rotate ca --data-dir first --skip-node lost --dry-run
kontiki rotate ca --data-dir first --skip-node lost

start member kontiki server --data-dir member --advertise 192.0.2.4 --listen 0.0.0.0:6446 --cluster-cidr 10.50.0.0/16
await_api member https://192.0.2.4:6446
member=(--data-dir member --port 6446)
kontiki clusterset init --data-dir first --name hub
token=$(kontiki clusterset token --data-dir first --ttl 10m)
kontiki clusterset join 192.0.2.1:6444 "${member[@]}" --name west --token "$token"
await prints west kontiki clusterset status --data-dir first
token=$(kontiki clusterset token --data-dir first --member west)
kontiki clusterset join 192.0.2.1:6444 "${member[@]}" --name west --token "$token"
kontiki clusterset resume --data-dir first
kontiki clusterset leave "${member[@]}"
await lacks west kontiki clusterset status --data-dir first
token=$(kontiki clusterset token --data-dir first)
kontiki clusterset join 192.0.2.1:6444 "${member[@]}" --name east --token "$token"
await prints east kontiki clusterset status --data-dir first

# The hub moves, and the member follows it with a new credential.
stop first
start first kontiki server --data-dir first --advertise 192.0.2.5 --listen 192.0.2.5:6444
await_api first https://192.0.2.5:6444
await prints 'hub cannot be used' kontiki clusterset status "${member[@]}"
token=$(kontiki clusterset token --data-dir first --member east)
kontiki clusterset join 192.0.2.5:6444 "${member[@]}" --name east --token "$token"
await lacks 'hub cannot be used' kontiki clusterset status "${member[@]}"
await prints 'east +yes' kontiki clusterset status --data-dir first
refuses 'east is healthy' kontiki clusterset remove east --data-dir first
kontiki clusterset remove east --data-dir first --force
await lacks east kontiki clusterset status --data-dir first
stop member first
