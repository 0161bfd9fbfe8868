#!/bin/sh
# Runs three local clusters joined in a cluster set. Each is a `kontiki up` in its own network namespace.
# Requires root.
#
#   examples/clusterset.sh up               start the clusters a, b and c; a is the hub
#   examples/clusterset.sh cut c            disconnect a cluster from the network
#   examples/clusterset.sh heal c           reconnect it
#   examples/clusterset.sh on b COMMAND...  run a command on the machine of a cluster
#   examples/clusterset.sh down             remove everything
#
# Requires `wg` (wireguard-tools), and `wireguard-go` if the kernel lacks WireGuard support. See
# docs/multicluster.md.
set -eu

kontiki=${KONTIKI:-target/quick/kontiki}
dir=${CLUSTERSET_DIR:-/tmp/clusterset}
# 198.18.0.0/15 is reserved for network benchmarks (RFC 2544).
network=198.18.0

on() {
    namespace=clusterset-$1 && shift
    nsenter --net="/run/netns/$namespace" "$@"
}

# Creates a network namespace and starts a cluster in it. Pod CIDRs must differ between clusters; service
# CIDRs may be the same.
start() {
    name=$1 number=$2
    ip netns add "clusterset-$name"
    ip link add "clusterset-$name" type veth peer name eth0 netns "clusterset-$name"
    ip link set "clusterset-$name" master clusterset up
    on "$name" ip link set lo up
    on "$name" ip link set eth0 up
    on "$name" ip address add "$network.1$number/24" dev eth0
    on "$name" ip route add default via "$network.1"
    on "$name" "$kontiki" up --quiet --data-dir "$dir/$name" --cluster-cidr "10.20$number.0.0/16" --image "$dir/hello.tar"
    # Write a kubeconfig with the cluster's name as the context and an address reachable from the host.
    sed -e "s/127\.0\.0\.1/$network.1$number/" -e "s/\"kontiki\"/\"$name\"/" "$dir/$name/kubeconfig" >"$dir/$name.kubeconfig"
}

up() {
    umask 077 && mkdir "$dir" && umask 022
    "$kontiki" image build-hello "$dir/hello.tar" >/dev/null
    ip link add clusterset address 02:00:00:00:00:01 up type bridge
    ip address add "$network.1/24" dev clusterset
    start a 1
    start b 2
    start c 3
    KUBECONFIG="$dir/a.kubeconfig:$dir/b.kubeconfig:$dir/c.kubeconfig" kubectl config view --flatten >"$dir/kubeconfig"

    on a "$kontiki" clusterset init --name a --data-dir "$dir/a" >/dev/null
    for name in b c; do
        token=$(on a "$kontiki" clusterset token --data-dir "$dir/a")
        on "$name" "$kontiki" clusterset join "$network.11" --token "$token" --name "$name" --data-dir "$dir/$name"
    done
    printf '\nThe cluster set is up. Next:\n\n  export KUBECONFIG=%s\n  kubectl --context a apply -f examples/clusterset.yaml\n' "$dir/kubeconfig"
}

down() {
    for name in a b c; do
        [ -e "/run/netns/clusterset-$name" ] || continue
        [ ! -d "$dir/$name" ] || on "$name" "$kontiki" down --quiet --delete-data --data-dir "$dir/$name"
        ip link delete "clusterset-$name"
        ip netns delete "clusterset-$name"
    done
    ip link delete clusterset 2>/dev/null || true
    rm -f "$dir/hello.tar" "$dir/kubeconfig" "$dir"/?.kubeconfig
    [ ! -d "$dir" ] || rmdir "$dir"
}

case ${1:-} in
up | down | on) "$@" ;;
cut) ip link set "clusterset-$2" nomaster ;;
heal) ip link set "clusterset-$2" master clusterset ;;
*) sed -n '/^[^#]/q; 2,$s/^# \{0,1\}//p' "$0" >&2 && exit 2 ;;
esac
