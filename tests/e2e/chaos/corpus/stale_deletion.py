"""The finalizer of a deleted cluster runs again, and deletes its successor's volume.

Report: https://github.com/pravega/zookeeper-operator/issues/312
Bug: After a restart, a lagging API server showed the operator a terminating cluster that had since been
    recreated. The operator found the claims by the cluster's name, and deleted those of the new cluster. Here,
    the operator creates the claim itself.
Fix: Read the cluster from the API server. Selecting claims by its UID would prevent the deletion, but a
    stale cluster could still cause a creation.
Fault: A crash in the third step, followed by a stale list.
"""

from framework import *

STEPS = [[manifest("App")], Delete([manifest("App")]), [manifest("App")]]


def reconcile(name):
    app = get("App", name) if fixed else cached("App", name)
    if not app:
        return
    if app.metadata.deletionTimestamp:
        for claim in live_list("PersistentVolumeClaim"):
            delete(claim)
        remove_finalizer(app)
        return
    add_finalizer(app)
    claim = ensure(manifest("PersistentVolumeClaim", name, spec=claim_spec(storageClassName="")))
    if claim.metadata.deletionTimestamp:
        return 0.5


run(STEPS, reconcile)
