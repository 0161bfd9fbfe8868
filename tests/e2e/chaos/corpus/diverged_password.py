"""The database gets a new password that its Secret does not contain.

Report: https://github.com/zalando/postgres-operator/pull/2969
Bug: The operator generated a password in every reconciliation, and replaced it with the Secret's if that
    existed. During an update, it continued after an error from the Secret, set the generated password in the
    database, and locked out the clients. Here, a second Secret represents the database role.
Fix: Leave the role alone if its Secret could not be read.
Fault: A rejection of the first Secret's read in the second step.
"""

from framework import *

STEPS = [[manifest("App", spec={"connections": count})] for count in (10, 20)]


def reconcile(name):
    app = get("App", name)
    if app.status.observedGeneration == app.metadata.generation:
        return
    credentials = {"password": random_password()}
    try:
        credentials = ensure(manifest("Secret", f"{name}-client", app, data=credentials)).data
    except ApiError as error:
        if fixed or app.metadata.generation == 1:
            raise
        log(error)
    role = ensure(manifest("Secret", f"{name}-role", app, data=credentials))
    if role.data != credentials:
        patch(role, data=credentials)
    set_status(app, observedGeneration=app.metadata.generation)


run(STEPS, reconcile)
