# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.
MACHINES_PACKAGES=docker.io,docker-cli
image=registry.example.com/shop/app:1.0

collect_the_files() {
	empty_machine pc 10
	on pc "usermod -aG docker operator; tar -C /usr -c bin/busybox | docker import - $image"
	page pc 'docker save'
	on pc 'cp ~operator/app.tar /shared'
	"$machine" destroy pc
}

install_the_cluster() {
	new_machine s1 11
	on s1 'systemctl stop docker.socket docker containerd; ip link delete docker0; nft flush ruleset
		ip route delete default; ip address add 10.0.0.1/24 dev eth0; cp /shared/app.tar ~operator'
	page s1 'install' PUBLIC_KEY="$(upgrade_key)"
	shows '^s1 +Ready .* 10\.0\.0\.1 ' k s1 get nodes --output wide
}

import_archives() {
	page s1 'import'
	shows $image page s1 'list'
	k s1 create deployment app --image $image -- busybox sleep inf
	await "a pod runs the image and reaches DNS" k s1 exec deployment/app -- busybox nslookup kubernetes.default.svc.cluster.local
}

use_a_private_registry() {
	on s1 'cd /etc/ssl; echo 127.0.0.1 mirror.example >>/etc/hosts
		openssl req -quiet -x509 -newkey rsa:2048 -nodes -subj /CN=mirror -addext subjectAltName=DNS:mirror.example \
			-keyout mirror.key -out mirror.pem
		systemd-run --same-dir socat OPENSSL-LISTEN:5000,fork,verify=0,cert=mirror.pem,key=mirror.key TCP:192.168.50.1:5000'
	page_file s1 'mirrors:' /etc/kontiki/registries.yaml
	k s1 create deployment mirrored --image registry.example.com/library/tools:1
	await "a pod runs an image from the mirror" k s1 exec deployment/mirrored -- true
}
