"""A failed status update is logged, but not retried.

Report: https://github.com/openshift/cluster-node-tuning-operator/pull/1479
Bug: The reconciliation succeeded even if it could not write the status. The status then stayed outdated until an
    unrelated event, which could take hours.
Fix: Requeue the object.
Fault: A rejection of the status update.
"""

from framework import *

STEPS = [[manifest("App", spec={"profile": profile})] for profile in ("balanced", "latency")]


def reconcile(name):
    app = get("App", name)
    config = ensure(manifest("ConfigMap", name, app, data=app.spec))
    if config.data != app.spec:
        patch(config, data=app.spec)
    try:
        set_status(app, observedGeneration=app.metadata.generation)
    except ApiError as error:
        if fixed:
            raise
        log(error)


run(STEPS, reconcile)
