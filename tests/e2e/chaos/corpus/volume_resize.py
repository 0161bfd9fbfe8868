"""A resize deletes the only record that the volume is still too small.

Report: https://github.com/rabbitmq/cluster-operator/issues/782
Bug: The operator detected a resize by comparing the spec with the StatefulSet's claim template. It deleted the
    StatefulSet, and then expanded the claims. After an interruption in between, it created a StatefulSet with
    the new size, and never expanded them.
Fix: Compare the spec with the claims themselves.
Fault: A crash or lost response at the deletion.
"""

from framework import *

VOLUME = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}, "hostPath": {"path": "/data"}}
STORAGE = [
    manifest("StorageClass", "manual", provisioner="kubernetes.io/no-provisioner", allowVolumeExpansion=True),
    manifest("PersistentVolume", spec={**VOLUME, "storageClassName": "manual"}),
]
STEPS = [[*STORAGE, manifest("App", spec={"size": "1Gi"})], [manifest("App", spec={"size": "2Gi"})]]


def reconcile(name):
    app = get("App", name)
    desired = workload("StatefulSet", name, app, claim=claim_spec(app.spec.size, storageClassName="manual"))
    if fixed:
        expand(name, app.spec.size)
    servers = ensure(desired)
    if servers.metadata.deletionTimestamp:
        return 0.5
    if servers.spec.volumeClaimTemplates[0].spec.resources.requests.storage != app.spec.size:
        delete(servers, propagationPolicy="Orphan")
        if not fixed:
            expand(name, app.spec.size)
        return 0.5


def expand(name, size):
    claim = get("PersistentVolumeClaim", f"data-{name}-0")
    if claim and claim.spec.resources.requests.storage != size:
        patch(claim, spec={"resources": {"requests": {"storage": size}}})


run(STEPS, reconcile)
