# A new container has almost failureThreshold periods to pass a liveness or startup probe.
slow() { # NAME SECONDS PROBE SETTINGS
	pod "$1" <<-END
		containers:
		- sh: trap 'mark TERM; exit' TERM; mark started; sleep $2 & wait; touch /tmp/up; idle & wait
		  $3: {sh: 'test -e /tmp/up && mark probe passed || ! mark probe failed', timeoutSeconds: 5, $4}
	END
}
# The kubelet delays probes by a random time during the first period after its own start.
wait_for_node_age 10
slow defaults 22 livenessProbe ''
slow strict 2 livenessProbe 'failureThreshold: 1'
slow startup 12 startupProbe 'failureThreshold: 2'
sleep 35
for name in defaults strict startup; do
	expect "starts of $name" 1 "$(count $name started)"
	expect "passed probes of $name" '[1-9]*' "$(count $name 'probe passed')"
done
compare_timelines 3 'started|TERM'
