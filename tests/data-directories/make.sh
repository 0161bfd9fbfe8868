#!/bin/sh
# Usage, as root and with kubectl: make.sh BINARY NAME
#
# Writes NAME.tar.gz beside this script: the data directory that BINARY leaves when it is killed.
set -eu
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --net "$0" "$@"
ip link set lo up
binary=$(realpath "$1") archive=$(realpath "$(dirname "$0")")/$2.tar.gz
scratch=$(mktemp -d)
trap 'kill -9 $server 2>/dev/null || true; rm -rf "$scratch"' EXIT
cd "$scratch"

start() {
    "$binary" server --data-dir data --listen 127.0.0.1:6443 2>>log &
    server=$!
    for _ in $(seq 60); do
        sleep 1
        k get namespace default >/dev/null 2>&1 && return
    done
    cat log
    exit 1
}
k() {
    [ -s kubeconfig ] || "$binary" kubeconfig --data-dir data --server https://127.0.0.1:6443 >kubeconfig
    kubectl --kubeconfig kubeconfig "$@"
}

# These end up in the store's tables, because the server stops in order.
start
k create secret generic fixture --from-literal=password=encrypted
k create deployment fixture --image=nginx
k create -f - <<YAML
{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "backups.example.com"},
 "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "backups", "kind": "Backup"},
  "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}]}}
YAML
k wait --for=condition=Established crd/backups.example.com
echo '{"apiVersion": "example.com/v1", "kind": "Backup", "metadata": {"name": "fixture"}}' | k create -f -
kill $server
wait $server

# This one is only in the Raft log.
start
k create configmap fixture --from-literal=written=last
kill -9 $server
wait $server || true
tar --create --gzip --sparse --numeric-owner --exclude=audit --exclude='*reserve*' --exclude='LOG*' --file "$archive" --directory data .
