# More users can read Events than Secrets, so the event of a failed hook has neither its command nor its output.
for hook in postStart preStop; do
	pod ${hook,,} <<<"{restartPolicy: Never, containers: [lifecycle: {$hook: {sh: echo the password; exit 1}}]}"
done
within 30 "the pod's readiness" True condition pod/prestop Ready
k delete pod prestop --wait=false >/dev/null
within 20 "an event about postStart" '?*' events poststart FailedPostStartHook
within 20 "an event about preStop" '?*' events prestop FailedPreStopHook
expect "the event about postStart" 'PostStartHook failed' "$(events poststart FailedPostStartHook)"
expect "the event about preStop" 'PreStopHook failed' "$(events prestop FailedPreStopHook)"
