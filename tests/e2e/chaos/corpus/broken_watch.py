"""A watch is not reestablished after its API server dies.

Report: https://github.com/EnMasseProject/enmasse/issues/3542
Bug: The agent restarted a watch that had ended, but not one that had failed. After a restart of the API server,
    it kept running, and provisioned no new addresses.
Fix: Reconnect after errors too.
Fault: The operator's API server is killed before the second step.
"""

from framework import *

STEPS = [[manifest("App", "a")], [manifest("App", "b")]]


def reconcile(name):
    set_status(cached("App", name), phase="Active")


run(STEPS, reconcile, reconnect=fixed)
