# A CronJob that is never due. Its pod has two containers, an octal number, and an integer that a double rounds.
apiVersion: v1
kind: Namespace
metadata: { name: tools }
---
apiVersion: batch/v1
kind: CronJob
metadata: { name: report, namespace: tools }
spec:
  schedule: 0 0 29 2 *
  startingDeadlineSeconds: 1
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers:
            - name: count
              image: docker.io/library/kontiki-hello:1
              command: [sh, -c, echo counted 3 orders]
              livenessProbe:
                tcpSocket: { port: 1 }
                initialDelaySeconds: 3600
                terminationGracePeriodSeconds: 9007199254740993
            - name: mail
              image: docker.io/library/kontiki-hello:1
              command: [sh, -c, echo mailed the report]
          volumes:
            - name: labels
              downwardAPI: { defaultMode: 0440 }
