# A member that was added without --learner is reported as a voter, and exits with status 0 when it is removed.
start_members 2
store=(etcd)
[ "$SIDE" = reference ] || store=("$KONTIKI" store)
peer=http://127.0.0.1:$(peer_port 2) client=http://127.0.0.1:$(client_port 2)
within 30 "adding a member" '*"member":*' call 0 cluster/member/add "{\"peerURLs\": [\"$peer\"]}"
members=$(call 0 cluster/member/list '{"linearizable": true}')
expect "the learners" 0 "$(jq '[.members[] | select(.isLearner)] | length' <<<"$members")"
id=$(jq -r '.members[] | select(.name == null) | .ID' <<<"$members")

timeout 60 "${store[@]}" --name m2 --data-dir "$OUT/m2" --initial-cluster-state existing \
	--initial-cluster "m0=http://127.0.0.1:$(peer_port 0),m1=http://127.0.0.1:$(peer_port 1),m2=$peer" \
	--listen-client-urls "$client" --advertise-client-urls "$client" \
	--listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" >"$OUT/m2.log" 2>&1 &
member=$!
within 30 "the health of the new member" '*"true"*' curl --silent --max-time 3 "$client/health"
within 30 "removing it" '*"members":*' call 0 cluster/member/remove "{\"ID\": \"$id\"}"
status=0
wait "$member" || status=$?
expect "its exit status" 0 "$status"
