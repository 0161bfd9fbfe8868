"""Each restart of the controller restarts the application.

Report: https://github.com/stakater/Reloader/issues/777
Bug: With `syncAfterRestart`, Reloader processed every ConfigMap when it started. Its annotation in the pod
    template contained the current time beside the checksum, so the template changed although the data had not.
Fix: Leave the time out of the annotation.
Fault: A crash after the patch.
"""

import json

from framework import *

STEPS = [[workload("Deployment")], [manifest("ConfigMap", data={"level": "info"})]]


def reconcile(name):
    source = {"name": name, "checksum": checksum(get("ConfigMap", name).data)}
    if not fixed:
        source["observedAt"] = now()
    annotate_pods(get("Deployment", name), reloadedFrom=json.dumps(source))


run(STEPS, reconcile, watch=["ConfigMap"])
