# shellcheck disable=SC2154 # Variables are shared through `source`.
verify_a_release() {
	empty_machine s1 11
	give_release s1
	on s1 'echo >>~operator/install.sh'
	if page s1 'minisign' PUBLIC_KEY="$public_key"; then fail "a modified release was accepted"; fi
	give_release s1
	shows 'deb: OK' page s1 'minisign' PUBLIC_KEY="$public_key"
}

install_a_package() {
	empty_machine n1 21
	give_release n1
	page s1 'apt install'
	page_skip 'dnf install' 'the machines run Debian'
	page n1 'install.sh' PUBLIC_KEY="$public_key"
	on s1 'kontiki version && ls -d /usr/share/doc/kontiki/{book,examples} && ! pgrep kontiki'
	on n1 'kontiki version && ls -d /usr/local/share/doc/kontiki/{book,examples} && ! pgrep kontiki'
}

create_a_cluster() {
	page s1 'kontiki install' 2>&1 | tee "$MACHINES/output"
	shows '^s1 +Ready' page s1 'get nodes'
	grep -qF "$(on s1 'kontiki backup key')" "$MACHINES/output" || fail "install did not print the backup key"
	on s1 'cmp /shared/kontiki /usr/local/bin/kontiki'
	expect "the kubeconfig's owner" operator on s1 'stat -c %U /etc/kontiki/kubeconfig'
	expect "the default kubeconfig" /etc/kontiki/kubeconfig on s1 'readlink ~operator/.kube/config'
	expect "the configuration's permissions" 'root 600' on s1 'stat -c "%U %a" /etc/kontiki/config.yaml'
}

the_configuration_file() {
	local container
	k s1 create deployment web --image tools:1
	await "a container runs" on s1 'pgrep -xf "sleep inf"'
	container=$(on s1 'pgrep -xf "sleep inf"')
	page_file s1 'name: s1' /etc/kontiki/config.yaml tls-san=tls-sam
	prints 'tls-san' page s1 'config check' || fail "no correction was suggested"
	page_file s1 'name: s1' /etc/kontiki/config.yaml 10.0.0.100="$virtual_ip"
	page s1 'config check'
	page s1 'restart'
	await "the address, the name and the label apply" prints '^s1 +Ready' \
		k s1 --server https://"$virtual_ip":6443 --tls-server-name api.example.com get nodes --selector rack=4
	expect "the container" "$container" on s1 'pgrep -xf "sleep inf"'
}

uninstall() {
	local name
	on n1 "$(on s1 'kontiki token create --print-join-command')"
	page n1 '--delete-volumes'
	prints '--delete-cluster' page s1 'uninstall$' || fail "the last server was not protected"
	expect "the Nodes" node/s1 k s1 get nodes --output name
	page s1 '--delete-cluster'
	for name in s1 n1; do
		expect "remaining files" '' on $name 'find /etc /var/lib /usr/local/bin -maxdepth 1 -name kontiki -o -name kontiki-agent'
	done
}
