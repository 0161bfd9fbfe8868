# shellcheck disable=SC2034,SC2154 # Variables are shared through `source`.
run_the_store() {
	install "$(type -P etcdctl)" "$(PATH=$KONTIKI_PEERS:$PATH type -P etcd)" "$MACHINES/shared"
	new_machine pc 10
	on pc 'ln -s /shared/etcdctl /usr/bin'
	page pc 'kontiki store' &>"$MACHINES/store.log"
	await "the member serves" grep serving "$MACHINES/store.log"
	page pc 'store put'
	expect "the value" $'greeting\nhello' page pc 'store get'
	expect "the value" $'greeting\nhello' page pc 'etcdctl'
	"$machine" destroy pc
}

moving_from_etcd() {
	local user=root name own before get='/shared/etcdctl get greeting -w json | jq -c "[.header.revision, .kvs]"'
	local -A members=([h1]=a [h2]=b [h3]=c)
	for name in h1 h2 h3; do
		new_machine $name 1${name#h}
		on $name 'printf "192.168.50.1%s h%s\n" 1 1 2 2 3 3 >/etc/hosts; echo 127.0.0.1 localhost >>/etc/hosts'
	done
	on h1 'systemd-run --unit etcd --service-type notify /shared/etcd --data-dir /var/lib/etcd
		/shared/etcdctl put greeting old
		/shared/etcdctl put greeting new --lease $(/shared/etcdctl lease grant 3600 | cut -d" " -f2)'
	before=$(on h1 "$get")
	page h1 'snapshot save'
	page h1 'snapshot status'
	on h1 'systemctl stop etcd; mv ~operator/etcd.db /shared'
	for name in h1 h2 h3; do
		own=("--name a=--name ${members[$name]}" "advertise-peer-urls http://h1=advertise-peer-urls http://$name")
		on $name 'cp /shared/etcd.db ~operator'
		page $name 'snapshot restore' "${own[@]}"
		page $name 'kontiki store --data-dir' "${own[@]}" "listen-peer-urls http://h1=listen-peer-urls http://$name" '...=&'
	done
	for name in h1 h2 h3; do await "$name has the key, its revisions and its lease" expect "the key" "$before" on $name "$get"; done
	expect "the history" old on h2 '/shared/etcdctl get greeting --rev 2 --print-value-only'
	expect "the next revision" 4 on h3 '/shared/etcdctl put greeting next -w json | jq .header.revision'
}
