# A threshold of 100% is the usual way to disable one signal.
pod web <<<'containers: [{}]'
within 30 "the pod's readiness" True condition pod/web Ready
restart_node '{"evictionHard": {"imagefs.available": "100%", "nodefs.available": "100%"}}'
# Thresholds are checked every ten seconds.
sleep 25
expect "disk pressure" False "$(condition node/node DiskPressure)"
expect "the pod's phase" Running "$(field pod/web .status.phase)"
