#!/usr/bin/env bash
# Builds the container image and tests it with Podman, with and without privileges. Requires root.
#
#   KONTIKI=BINARY [BASE=debian.tar] [MODES="privileged unprivileged"] container.sh
#
# BASE is a Debian root file system. By default it is created with mmdebstrap, so no image registry is needed.
[ $$ = 1 ] || exec unshare --pid --mount-proc --kill-child "$0" "$@"
repository=$(realpath "$(dirname "$0")/../../..")
. "$(dirname "$0")/../machines/common.sh"

# Podman's storage, state and networks are private to this test.
scratch=$(mktemp -d -p /var/tmp)
cd "$scratch"
cp /etc/resolv.conf .
for directory in /run /dev/shm /var/lib/cni; do mount --mkdir -t tmpfs tmpfs $directory; done
[ -e /etc/resolv.conf ] || install -D resolv.conf "$(realpath -m /etc/resolv.conf)"
mkdir storage
mount --mkdir --bind storage /var/lib/containers
export CONTAINERS_CONF=$scratch/containers.conf
cat >containers.conf <<END
[containers]
default_ulimits = ["nofile=$(ulimit -Hn)", "nproc=4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "runc"
END
ip netns add host
ip -n host link set lo up
on_host() { nsenter --net=/run/netns/host "$@"; }
engine() { on_host podman "$@"; }
k() { on_host "$kubectl" --kubeconfig kubeconfig --cache-dir cache --request-timeout 20s "$@"; }

clean_up() {
	[ $? = 0 ] || { engine logs --tail 60 kontiki && k get nodes,pods,events --all-namespaces; } || true
	engine rm --all --force --time 0 >/dev/null || true
	umount --recursive --lazy /var/lib/containers
	rm -rf --one-file-system "$scratch"
}
trap clean_up EXIT

build() {
	local mirror
	if [ -z "${BASE:-}" ]; then
		mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' 'Label: Debian' | sed -n 1p)
		mmdebstrap --quiet --variant=apt trixie base.tar ${mirror:+"deb $mirror trixie main"}
	fi
	podman import --quiet "${BASE:-base.tar}" localhost/base
	install -D "$KONTIKI" release/bin/kontiki
	tar -cf release.tar release
	"$repository/bins/xtask/package/container/build.sh" release.tar \
		--quiet --layers=false --network host --build-arg BASE=localhost/base --tag localhost/kontiki
}

start() {
	engine run --detach --name kontiki --publish 127.0.0.1:6443:6443 --publish 127.0.0.1:30080:30080 "${flags[@]}" localhost/kontiki
}

# Replacing the pod exercises the controllers, the scheduler and a node. Stored statuses could be stale.
check_unprivileged() {
	await "the API accepts the original kubeconfig" k --namespace hello delete pods --all --wait=false
	await "new pods are ready" k --namespace hello wait --for condition=Ready pods --all --timeout 1s
	await "old pods are gone" expect "deleted pods" '' k --namespace hello get pods --output 'jsonpath={..deletionTimestamp}'
	await "three nodes exist" expect nodes "$(printf 'node/sim-%s\n' 1 2 3)" k get nodes --output name
}

check_privileged() {
	await "the published node port responds" on_host curl -sSf --max-time 2 http://127.0.0.1:30080/
	await "a pod reaches the Service by name" k exec client -- busybox wget -qO- http://hello.hello.svc.cluster.local/
	expect "volume contents" persistent k exec client -- busybox cat /data/file
	expect nodes node/kontiki k get nodes --output name
}

deploy_client() {
	engine exec kontiki kontiki image build-hello /tmp/hello.tar
	await "the image is imported" engine exec kontiki kontiki image import /tmp/hello.tar
	await "the default service account exists" k get serviceaccount default
	k create --filename - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  containers: [{name: main, image: "kontiki-hello:1", volumeMounts: [{name: data, mountPath: /data}]}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
END
	await "the volume is writable" k exec client -- sh -c 'echo persistent >/data/file'
}

build
for mode in ${MODES:-privileged unprivileged}; do
	flags=(--volume "$mode:/var")
	# Development builds link RocksDB dynamically.
	for directory in $(ldd "$KONTIKI" | grep -oP '/\S+(?=/librocksdb)'); do flags+=(--volume "$directory:$directory:ro"); done
	[ "$mode" = unprivileged ] || flags+=(--privileged --cgroupns=private)

	say "$mode: first start"
	start
	engine exec kontiki kubeconfig >kubeconfig
	say "$mode: the API is ready"
	[ "$mode" = unprivileged ] || deploy_client
	k create --filename "$repository/examples/hello.yaml"
	"check_$mode"
	prints 'another container is using' engine run --rm --timeout 60 "${flags[@]}" localhost/kontiki ||
		fail "two containers ran on one volume"

	say "$mode: stop and start"
	engine stop --time 90 kontiki
	expect "exit code" 0 engine inspect --type container --format '{{.State.ExitCode}}' kontiki
	engine start kontiki
	"check_$mode"

	say "$mode: kill, and create a new container on the same volume"
	engine rm --force --time 0 kontiki
	start
	"check_$mode"
	engine rm --force --time 0 kontiki
done
say passed
