# A serializable read on a new member waits or fails until the member has the data.
start_members 3
call 0 kv/put "{\"key\": \"$(b64 old)\", \"value\": \"$(b64 value)\"}" >/dev/null
call_early 3 kv/range "{\"key\": \"$(b64 old)\", \"serializable\": true}" >response.log &
join_slowly 3
wait
expect "a key that is older than the member" "@(error|$(b64 value))" "$(jq -r 'if .code then "error" else .kvs[0].value end' response.log)"
