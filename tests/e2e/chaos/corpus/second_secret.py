"""The first of two Secrets is taken as proof that both exist.

Report: https://github.com/percona/percona-server-mongodb-operator/pull/797
Bug: The operator created its two TLS Secrets only if the first was missing. An interruption between the two
    writes left the cluster without the second for good.
Fix: Check both Secrets.
Fault: A crash or lost response at the first creation.
"""

from framework import *

STEPS = [[manifest("App")]]


def reconcile(name):
    app = cached("App", name)
    public, internal = (
        manifest("Secret", f"{name}-{use}", app, data={"key": random_password()}) for use in ("public", "internal")
    )
    if fixed:
        ensure(public)
        ensure(internal)
    elif not get("Secret", public.metadata.name):
        create(public)
        create(internal)


run(STEPS, reconcile)
