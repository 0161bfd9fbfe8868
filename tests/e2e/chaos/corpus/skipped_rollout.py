"""A rollout starts only in the reconciliation that changed the ConfigMap.

Report: https://github.com/rabbitmq/cluster-operator/issues/225
Bug: The operator restarted the StatefulSet if it had just updated the ConfigMap. If the restart failed, the retry
    found the ConfigMap up to date, and did not try again.
Fix: Record the time of the update in the ConfigMap, and compare the pod template with it.
Fault: A rejection of the StatefulSet's patch, or a crash or lost response at the ConfigMap's.
"""

from framework import *

STEPS = [[workload("StatefulSet"), manifest("App", spec={"limit": "1"})], [manifest("App", spec={"limit": "2"})]]


def reconcile(name):
    app = get("App", name)
    config = ensure(manifest("ConfigMap", name, app, data=app.spec))
    if fixed:
        if config.data != app.spec:
            config = patch(config, data=app.spec, metadata={"annotations": {"updatedAt": now()}})
        if updated_at := config.metadata.annotations.updatedAt:
            annotate_pods(get("StatefulSet", name), restartedAt=updated_at)
    elif config.data != app.spec:
        patch(config, data=app.spec)
        annotate_pods(get("StatefulSet", name), lock=False, restartedAt=now())


run(STEPS, reconcile)
