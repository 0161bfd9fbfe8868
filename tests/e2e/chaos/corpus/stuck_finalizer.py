"""A cleanup fails if its work is already done.

Report: https://github.com/cryostatio/cryostat-operator/issues/245
Bug: The finalizer deleted a ClusterRoleBinding, and failed if that did not exist. The resource then stayed
    terminating. The report does not say why the binding was missing; an interrupted cleanup is one cause.
Fix: Treat status 404 as success.
Fault: A crash or lost response at the deletion, or a rejection of the finalizer's removal.
"""

from framework import *

STEPS = [[manifest("App")], Delete([manifest("App")])]
ROLE = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}


def reconcile(name):
    app = get("App", name)
    if not app:
        return
    if not app.metadata.deletionTimestamp:
        add_finalizer(app)
        account = {"kind": "ServiceAccount", "namespace": "default", "name": name}
        ensure(manifest("ClusterRoleBinding", name, roleRef=ROLE, subjects=[account]))
        return
    try:
        delete_by_name("ClusterRoleBinding", name)
    except NotFound:
        if not fixed:
            raise
    remove_finalizer(app)


run(STEPS, reconcile)
