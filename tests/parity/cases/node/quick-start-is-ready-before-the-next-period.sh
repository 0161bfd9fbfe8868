# A container that fails its first readiness probe by a moment does not wait for the next period.
record pods
wait_for_node_age 20
pod web <<'END'
containers:
- sh: mark started; sleep 0.3; touch /tmp/up; idle
  readinessProbe: {sh: test -e /tmp/up, periodSeconds: 20, timeoutSeconds: 5}
END
await 30 web started
await 10 web Ready=True
compare_timelines 5 started Ready=True
