"""An ambiguous error is recorded as a permanent failure.

Report: https://github.com/formancehq/ledger/pull/1968
Bug: If the creation of a backup's Job returned an error, the operator set the terminal phase `Failed`. After a
    lost response, the Job ran, but the operator ignored it.
Fix: Retry the creation, and accept an existing Job.
Fault: A lost response at the creation.
"""

from framework import *

STEPS = [[manifest("App")]]


def reconcile(name):
    app = cached("App", name)
    if app.status.phase:
        return
    try:
        create(manifest("Job", name, app, spec={"template": {"spec": pod_spec(restartPolicy="Never")}}))
    except AlreadyExists:
        pass
    except ApiError:
        if fixed:
            raise
        set_status(app, phase="Failed")
        return
    set_status(app, phase="Running")


run(STEPS, reconcile)
