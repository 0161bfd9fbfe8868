# A pod may stay for its full tolerationSeconds, however old the taint is.
fake_node "$NS"
k taint node "$NS" spot=yes:NoExecute >/dev/null
sleep 10
record pods
pod late <<<'{containers: [{}], tolerations: [{key: spot, operator: Exists, effect: NoExecute, tolerationSeconds: 8}]}'
await 20 late PodScheduled=True
sleep 4
expect "evictions after half of the time" 0 "$(count late deleting)"
await 20 late deleting
compare_timelines 2 PodScheduled=True deleting
