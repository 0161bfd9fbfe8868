# Sourced by every case. The caller provides an empty working directory, $KONTIKI, and new network, mount, PID
# and UTS namespaces, so no process outlives a case.
# shellcheck disable=SC2034 # Variables are shared through `source`.
set -Eeuo pipefail
[ $$ = 1 ] || { echo "run this through the tests in src/settings" >&2 && exit 1; }

here=$(dirname "$0")
# Cgroups are shared with other tests, and are named after the node.
node=node-$SRANDOM
image=docker.io/library/kontiki-hello:1
# The arguments of `kubectl run` for a pod that any node accepts.
pod=(--image "$image" --overrides '{"spec": {"tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 1}}')
declare -A running=()
export HOME=$PWD KUBECONFIG=$PWD/kubeconfig
PATH=/run/bin:${KONTIKI_PEERS:-/run/bin}:$PATH:/usr/sbin:$(dirname "$KONTIKI")
unset {http,https,no}_proxy {HTTP,HTTPS,NO}_PROXY XDG_CACHE_HOME RUST_LOG SUDO_USER

fail() {
	echo "FAILED: $*" >&2
	exit 1
}

# NAME COMMAND...: starts a process that must run until `stop`, with its output in NAME.log.
start() {
	"${@:2}" >>"$1.log" 2>&1 &
	running[$1]=$!
}

# NAME...: terminates processes, which must exit successfully.
stop() {
	local name
	for name; do
		kill "${running[$name]}"
		wait "${running[$name]}" || fail "$name exited with status $?"
		unset "running[$name]"
	done
}

check_running() {
	local name
	for name in "${!running[@]}"; do kill -0 "${running[$name]}" 2>/dev/null || fail "$name has exited"; done
}

# COMMAND...: retries until the command succeeds.
await() {
	local deadline=$((SECONDS + 120))
	until "$@" >await.out 2>&1; do
		check_running
		((SECONDS < deadline)) || { cat await.out >&2 && return 1; }
		sleep 1
	done
}

# PATTERN COMMAND...: the command succeeds, and its output matches.
prints() {
	local output
	output=$("${@:2}" 2>&1) && [[ $output =~ $1 ]] || { echo "${*:2}: expected /$1/: $output" >&2 && return 1; }
}

# PATTERN COMMAND...: the command fails, and its output matches.
refuses() {
	local output
	! output=$("${@:2}" 2>&1) && [[ $output =~ $1 ]] || { echo "${*:2}: expected the error /$1/: $output" >&2 && return 1; }
}

# PATTERN COMMAND...: the command succeeds, and its output does not match.
lacks() {
	local output
	output=$("${@:2}") && ! [[ $output =~ $1 ]] || { echo "${*:2}: did not expect /$1/: $output" >&2 && return 1; }
}

# server|agent|roles FILE: writes a JSON configuration file. The completeness check reads its keys.
settings() {
	cat >"$2"
}

# DIR [URL]: waits for the API of the server with this data directory, and points kubectl at it.
await_api() {
	await test -e "$1/endpoint.json"
	kontiki kubeconfig --data-dir "$1" --api-server "${2:-https://192.0.2.1:6443}" >kubeconfig
	await kubectl get --raw /readyz
}

# Runs the pod `web` behind a Service, and waits until it serves.
run_pod() {
	await kubectl get serviceaccount default
	kubectl run web "${pod[@]}" --port 8080 --expose
	await fetch web 127.0.0.1
	await prints listening kubectl logs web
}

# POD HOST: requests the page of `web` from a pod.
fetch() {
	prints 'Hello from Kontiki' kubectl exec "$1" -- timeout 5 wget -qO- "http://$2:8080/"
}

# OBJECT PATH: prints a field.
field() {
	kubectl get "$1" -o "jsonpath={$2}"
}

# Creates ca.crt, and tls.crt and tls.key for a client or server named `test`.
create_certificates() {
	local request=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
	"${request[@]}" -subj /CN=ca -keyout ca.key -out ca.crt 2>/dev/null
	"${request[@]}" -subj /CN=test -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key \
		-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1,IP:192.0.2.1,DNS:example.test 2>/dev/null
}

# Installs the reference CNI plugins, with a range that no node is assigned.
install_cni() {
	mkdir -p /etc/cni/net.d
	overlay /opt
	mount --bind --mkdir "$KONTIKI_PEERS/../../containerd/usr/lib/cni" /opt/cni/bin
	echo '{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
		"ipam": {"type": "host-local", "subnet": "10.244.99.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}' >/etc/cni/net.d/pods.conflist
}

# DIR: keeps changes to a directory away from the real machine.
overlay() {
	mkdir -p "/run/overlay$1"/{upper,work}
	mount -t overlay -o "lowerdir=$1,upperdir=/run/overlay$1/upper,workdir=/run/overlay$1/work" overlay "$1"
}

# Containers outlive their agent, and their cgroups would outlive the namespaces.
remove_cgroups() {
	local cgroup
	for cgroup in /sys/fs/cgroup/{,*/}kontiki-"$node"{/,[.-]*}; do
		[ -d "$cgroup" ] || continue
		find "$cgroup" -name cgroup.procs -print0 | xargs -0r cat | xargs -r kill -KILL
		find "$cgroup" -depth -type d -delete || return 1
	done
}

finish() {
	local status=$? logs
	set +e
	trap - ERR
	shopt -s nullglob
	logs=(/dev/null ./*.log .kontiki/*/*/log)
	(check_running) || status=1
	! grep -A3 'panicked at' "${logs[@]}" || status=1
	[ $status = 0 ] || tail -n 40 "${logs[@]}"
	[ ! -e .kontiki/cluster.json ] || kontiki down --quiet
	kill "${running[@]}" 2>/dev/null
	running=()
	await remove_cgroups
	exit $status
}
trap finish EXIT
trap 'echo "FAILED: ${BASH_SOURCE[0]##*/}:$LINENO, called from line ${BASH_LINENO[0]}" >&2' ERR

mount --make-rshared /
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/bin
ln -s "$KONTIKI" /run/bin/kontiki
overlay /etc
rm -rf /etc/{resolv.conf,cni,containerd,kontiki,rancher}
echo 'nameserver 192.0.2.1' >/etc/resolv.conf
hostname "$node"
ip -batch - <<END
link set lo up
link add eth0 up type veth peer name peer0
link set peer0 up
address add 192.0.2.1/24 dev eth0
route add default via 192.0.2.250
END
chmod 755 .
mkdir images pages
# A plain Cargo build embeds no console pages.
echo '<html></html>' >pages/index.html
export KONTIKI_CONSOLE_DIR=$PWD/pages
kontiki image build-hello images/hello.tar
# The node shares the disk of the real machine, which may be nearly full.
echo "{\"imageDirs\": [\"$PWD/images\"], \"evictionHard\": {}}" >node.json
