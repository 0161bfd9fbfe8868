# Probes keep their period. After failureThreshold failures come the hook, the signal and the restart.
record pods
pod web <<'END'
containers:
- sh: trap 'mark TERM; exit' TERM; mark started; idle & wait
  livenessProbe: {sh: 'test ! -e /out/ill || ! mark probe failed', periodSeconds: 3, timeoutSeconds: 3}
  lifecycle: {preStop: {sh: mark preStop; rm -f /out/ill; sleep 1}}
END
await 30 web Ready=True
touch ill
await 30 web 'main restarts=1'
k delete pod web >/dev/null
await 10 web deleted
compare_timelines 1.5 'probe failed'
compare_timelines 5 'probe failed' preStop TERM 'main restarts=1' deleted
