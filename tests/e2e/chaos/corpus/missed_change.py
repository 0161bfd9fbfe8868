"""A ConfigMap that changes while the controller is down causes no rollout.

Report: https://github.com/stakater/Reloader/issues/814
Bug: By default, Reloader reacted only to updates. After a restart, a changed ConfigMap arrives as an addition,
    so the pods kept the old configuration.
Fix: Compare the checksum in the pod template after every event.
Fault: The operator is down when the workload changes the ConfigMap.
"""

from framework import *

OLD, NEW = {"level": "info"}, {"level": "debug"}
STEPS = [
    [workload("Deployment", annotations={"checksum": checksum(OLD)}), manifest("ConfigMap", data=OLD)],
    [manifest("ConfigMap", data=NEW)],
]


def accept(event, _):
    return fixed or event == "MODIFIED"


def reconcile(name):
    annotate_pods(get("Deployment", name), checksum=checksum(get("ConfigMap", name).data))


run(STEPS, reconcile, watch=["ConfigMap"], accept=accept)
