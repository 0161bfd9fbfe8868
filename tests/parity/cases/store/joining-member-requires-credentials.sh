# A member that has not yet learned that authentication is on must not serve calls that only root may make.
start_members 3
call 0 kv/put "{\"key\": \"$(b64 secret)\", \"value\": \"$(b64 only-for-root)\"}" >/dev/null
call 0 auth/user/add '{"name": "root", "password": "p"}' >/dev/null
call 0 auth/role/add '{"name": "root"}' >/dev/null
call 0 auth/user/grant '{"user": "root", "role": "root"}' >/dev/null
call 0 auth/enable '{}' >/dev/null
TOKEN=$(call 0 auth/authenticate '{"name": "root", "password": "p"}' | jq -er .token)
export TOKEN
secrets() { jq -r '.result.blob // empty | @base64d' | grep -ac only-for-root; }
expect "secrets in a snapshot for root" '[1-9]*' "$(call 0 maintenance/snapshot '{}' | secrets)"
follower=$(for n in 1 2; do call $n maintenance/status '{}'; done | jq -rs 'map(select(.leader != .header.member_id))[0].header.member_id')

call_early 3 maintenance/snapshot '{}' >snapshot &
call_early 3 cluster/member/remove "{\"ID\": \"$follower\"}" >removal.log &
join_slowly 3
wait
expect "secrets in a snapshot without credentials" 0 "$(secrets <snapshot)"
expect "the members after a removal without credentials" "*$follower*" "$(call 0 cluster/member/list '{"linearizable": true}')"
