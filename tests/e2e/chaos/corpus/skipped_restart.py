"""Pods keep their old configuration, because the need to restart them is recorded too late.

Report: https://github.com/konpyutaika/nifikop/issues/49
Bug: The operator updated the configuration, then marked the pods as outdated in the status, and deleted the
    marked pods. After an interruption between the first two writes, it saw no change and restarted nothing.
    Here, a Deployment replaces the deleted pod.
Fix: Mark the pods first.
Fault: A crash or lost response at the update of the ConfigMap.
"""

from framework import *

STEPS = [[workload("Deployment"), manifest("App", spec={"banner": "old"})], [manifest("App", spec={"banner": "new"})]]


def reconcile(name):
    app = get("App", name)
    config = ensure(manifest("ConfigMap", name, app, data=app.spec))
    if config.data != app.spec:
        outdated = [pod.metadata.uid for pod in live_list("Pod")]
        if fixed:
            app = set_status(app, outdated=outdated)
            patch(config, data=app.spec)
        else:
            patch(config, data=app.spec)
            app = set_status(app, outdated=outdated)
    if app.status.outdated:
        for pod in live_list("Pod"):
            if pod.metadata.uid in app.status.outdated:
                delete(pod)
        set_status(app, outdated=None)


run(STEPS, reconcile)
