"""A replica keeps reconciling after it has lost its Lease.

Report: https://github.com/argoproj/argo-rollouts/issues/2117
Bug: The controller announced that it had stopped leading, but its workers continued beside the new leader's.
    The report shows this in logs and metrics. To show it in an object, each replica here writes its identity to
    the status, so two active replicas overwrite each other forever.
Fix: Work only while holding the Lease.
Fault: A pause of the leader that outlasts its Lease.
"""

from framework import *

STEPS = [[manifest("App")]]
election = Election()


def reconcile(name):
    if fixed and not election.is_leader():
        return 1
    set_status(cached("App", name), replica=election.identity)


run(STEPS, reconcile, start=election.acquire, flags=["--replicas", "2"])
