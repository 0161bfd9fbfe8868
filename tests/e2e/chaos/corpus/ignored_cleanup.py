"""The finalizer is removed although the cleanup failed.

Report: https://github.com/openkube-hub/KubeUser/issues/54
Bug: The cleanup of a deleted user discarded its errors. The operator removed the finalizer regardless, so
    nothing retried the deletion, and the user's credentials remained.
Fix: Keep the finalizer, and retry.
Fault: A rejection of the Secret's deletion.
"""

from framework import *

STEPS = [[manifest("App")], Delete([manifest("App")])]


def reconcile(name):
    app = get("App", name)
    if not app:
        return
    if not app.metadata.deletionTimestamp:
        add_finalizer(app)
        ensure(manifest("Secret", name, data={"key": random_password()}))
        return
    try:
        delete_by_name("Secret", name)
    except NotFound:
        pass
    except ApiError as error:
        if fixed:
            raise
        log(error)
    remove_finalizer(app)


run(STEPS, reconcile)
