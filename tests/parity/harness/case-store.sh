# Commands for the cases in cases/store, which start members of etcd or `kontiki store` in a network namespace
# of their own. Members are numbered from 0.

client_port() { echo $((2379 + 10 * $1)); }
peer_port() { echo $((2380 + 10 * $1)); }
b64() { printf %s "$1" | base64 -w 0; }

# N SIZE new|existing [FLAG...]: starts a member of a cluster of SIZE members.
start_member() {
	local store=(etcd) members=() n client peer
	[ "$SIDE" = reference ] || store=("$KONTIKI" store)
	for ((n = 0; n < $2; n++)); do members+=("m$n=http://127.0.0.1:$(peer_port $n)"); done
	client=http://127.0.0.1:$(client_port "$1") peer=http://127.0.0.1:$(peer_port "$1")
	"${store[@]}" --name "m$1" --data-dir "$OUT/m$1" --initial-cluster "$(IFS=, && echo "${members[*]}")" --initial-cluster-state "$3" \
		--listen-client-urls "$client" --advertise-client-urls "$client" \
		--listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" "${@:4}" >>"$OUT/m$1.log" 2>&1 &
	echo $! >"$OUT/m$1.pid"
	disown
	at_end "kill_member $1"
}

# N
kill_member() {
	[ -e "$OUT/m$1.pid" ] || return 0
	local pid
	pid=$(cat "$OUT/m$1.pid")
	rm "$OUT/m$1.pid"
	kill -KILL "$pid" || true
	while [ -e "/proc/$pid" ]; do sleep 0.05; done
}

# SIZE [FLAG...]: starts a new cluster, and waits until it is healthy.
start_members() {
	local n
	for ((n = 0; n < $1; n++)); do start_member $n "$1" new "${@:2}"; done
	for ((n = 0; n < $1; n++)); do
		within 30 "the health of member $n" '*"true"*' curl --silent --max-time 3 "http://127.0.0.1:$(client_port $n)/health"
	done
}

# N PATH JSON: calls the JSON gateway of a member, with $TOKEN if it is set.
call() {
	curl --silent --max-time 15 ${TOKEN:+--header "Authorization: $TOKEN"} --data "$3" "http://127.0.0.1:$(client_port "$1")/v3/$2"
}

# N PATH JSON: calls a member without credentials, as soon as its port is open.
call_early() {
	until { exec 3<>"/dev/tcp/127.0.0.1/$(client_port "$1")"; } 2>/dev/null; do sleep 0.01; done
	printf 'POST /v3/%s HTTP/1.0\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s' "$2" ${#3} "$3" >&3
	timeout --foreground 20 sed '1,/^\r$/d' <&3 || true
}

# N: adds a learner and starts it. Its peers cannot connect to it for two seconds, as if the store were large.
join_slowly() {
	# etcd refuses new members during its first seconds.
	within 30 "adding member $1" '*"member":*' call 0 cluster/member/add "{\"peerURLs\": [\"http://127.0.0.1:$(peer_port "$1")\"], \"isLearner\": true}"
	nft "table inet slow { chain output { type filter hook output priority 0; tcp dport $(peer_port "$1") reject with tcp reset; }; }"
	start_member "$1" $(($1 + 1)) existing
	sleep 2
	nft delete table inet slow
}
