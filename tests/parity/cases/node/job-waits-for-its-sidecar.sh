# A pod has not succeeded, and its Job is not complete, until its sidecar has exited.
record pods
record batch/v1/jobs
create <<'END'
apiVersion: batch/v1
kind: Job
metadata: {name: job}
spec:
  ttlSecondsAfterFinished: 0
  template:
    spec:
      restartPolicy: Never
      initContainers: [{name: upload, restartPolicy: Always, sh: "trap 'mark TERM; sleep 10; mark uploaded; exit' TERM; idle & wait"}]
      containers: [sh: sleep 1]
END
await 30 job TERM
sleep 6
expect "the pod during the upload" 0 "$(count job phase=Succeeded)"
await 15 job uploaded
await 15 job 'Job Complete=True'
compare_timelines 6 TERM uploaded phase=Succeeded 'Job Complete=True'
