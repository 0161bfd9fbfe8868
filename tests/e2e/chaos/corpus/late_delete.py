"""A deletion by name hits the replacement of the pod that it was meant for.

Report: https://github.com/kubernetes/kubernetes/issues/19403
    and https://github.com/kubernetes/kubernetes/pull/25224
Bug: The kubelet and the node controller deleted pods by name. A request that was executed after the pod had been
    recreated deleted the new pod. Comparing the UID before sending the request cannot prevent that. Here, an App
    requests one eviction.
Fix: Send the UID as a precondition.
Fault: The deletion times out, and is executed after its retry.
"""

from framework import *

STEPS = [[workload("StatefulSet")], [manifest("App", spec={"evict": "a-0"})]]


def reconcile(name):
    app = get("App", name)
    if app.status.evicted:
        return
    pod = get("Pod", app.spec.evict)
    if not app.status.podUID:
        if not pod:
            return 1
        app = set_status(app, podUID=pod.metadata.uid)
    if pod and pod.metadata.uid == app.status.podUID:
        if fixed:
            delete(pod)
        else:
            delete_by_name("Pod", pod.metadata.name)
    set_status(app, evicted=True)


run(STEPS, reconcile)
