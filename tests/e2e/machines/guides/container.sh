# Uses Docker. release/container.sh tests the image with Podman.
# shellcheck disable=SC2154 # Variables are shared through `source`.

# Replaces the base image. It has the packages that the Dockerfile installs, because machines are offline.
base=$("$machine" root "$MACHINES_PACKAGES")
export MACHINES_PACKAGES=docker.io,docker-cli MACHINES_DISK_MB=8192

load_the_image() {
	local version release
	read -r _ version _ < <("$KONTIKI" version)
	release=kontiki-$version-linux-x86_64
	empty_machine pc 10
	on pc "usermod -aG docker operator; cd ~operator
		tar -c --anchored --exclude=./{opt,etc/apt/sources.list} -C /host$base . -C / opt | docker import - debian:trixie-slim
		tar -C /host$repository -c bins/xtask/package/container | tar -x
		install -D -t $release/bin /shared/kontiki
		install -D -t $release/share/doc/kontiki/examples /host$repository/examples/*.yaml
		tar -c --remove-files $release | gzip -1 >$release.tar.gz"
	page pc 'build.sh'
	as_operator pc "docker save --output $release.oci.tar localhost/kontiki:$version && docker rmi localhost/kontiki:$version"
	page pc 'docker load'
}

start_a_cluster() {
	page pc 'docker run'
	page pc 'umask'
	page pc 'export'
	await "the node is ready" prints ' Ready ' page pc 'get nodes'
	page pc 'build-hello'
	page pc 'image import'
	page pc 'apply'
	page pc 'rollout status'
	shows 'version: 1' page pc 'curl'
	on pc 'docker restart kontiki'
	await "the pods run again" page pc 'curl' 'curl=curl --max-time 5'
	await "the kubeconfig is still valid" page pc 'get nodes'
}

run_without_privileges() {
	on pc 'docker rm --force kontiki'
	page pc 'docker run'
	page pc 'umask'
	await "the nodes are ready" expect "ready nodes" 10 count ' Ready ' k pc get nodes
}

restart_or_delete_the_cluster() {
	page pc 'docker rm'
	page pc 'volume rm'
	expect "containers and volumes" '' on pc 'docker ps --all --quiet; docker volume ls --quiet'
}

describe() { on pc 'docker logs --tail 60 kontiki'; }
