"""A volume is removed only if the operator sees its pod while that is terminating.

Report: https://github.com/instaclustr/cassandra-operator/issues/398
Bug: After a scale-down, the operator deleted the claims of the cached pods that had a deletion timestamp. If a
    pod had already left the cache, its claim remained.
Fix: Delete the claims whose ordinal is beyond the number of replicas.
Fault: A lagging or expired watch of pods, or the operator is down during the scale-down.
"""

from framework import *

# A pod terminates for long enough to be seen, and for less than --settle.
SLOW_STOP = {"simulated.kontiki.io/stop-after": "1s"}
STEPS = [[workload("StatefulSet", replicas=count, annotations=SLOW_STOP, claim=claim_spec())] for count in (2, 1)]


def accept(_, changed):
    if changed.kind == "Pod":
        return changed.metadata.deletionTimestamp
    # The status of a StatefulSet changes often, and is irrelevant here.
    return changed.metadata.generation > 1


def reconcile(name):
    if fixed:
        replicas, claims = get("StatefulSet", name).spec.replicas, live_list("PersistentVolumeClaim")
        unused = [claim for claim in claims if int(claim.metadata.name.split("-")[-1]) >= replicas]
    else:
        terminating = [pod for pod in cached_list("Pod") if pod.metadata.deletionTimestamp]
        unused = [get("PersistentVolumeClaim", f"data-{pod.metadata.name}") for pod in terminating]
    for claim in unused:
        if claim and not claim.metadata.deletionTimestamp:
            delete(claim)


run(STEPS, reconcile, watch=["StatefulSet" if fixed else "Pod"], accept=accept, nodes=1)
