"""A pod gets its role label only in the reconciliation that configures its replication.

Report: https://github.com/dragonflydb/dragonfly-operator/pull/529
Bug: If the patch of the label failed, the pod replicated correctly but had no role label, and no later
    reconciliation added it. Here, the App's status represents the replication state of the processes.
Fix: Compare the label with the role in every reconciliation.
Fault: A rejection of a pod's patch, or a crash before it.
"""

from framework import *

STEPS = [[manifest("App"), workload("StatefulSet", replicas=2)]]


def accept(event, _):
    return event == "ADDED"


def reconcile(name):
    app = get("App", name)
    for pod in cached_list("Pod"):
        role = "primary" if pod.metadata.name == f"{name}-0" else "replica"
        is_new = pod.metadata.name not in app.status.roles
        if is_new:
            app = set_status(app, roles={pod.metadata.name: role})
        if (pod.metadata.labels.role != role) if fixed else is_new:
            patch(pod, lock=False, metadata={"labels": {"role": role}})


run(STEPS, reconcile, watch=["Pod"], accept=accept)
