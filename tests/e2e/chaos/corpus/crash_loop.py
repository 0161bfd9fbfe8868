"""The operator can start only once.

Report: https://github.com/ccojocar/sso-operator/issues/17
Bug: At startup, the operator stored its configuration in a new Secret, and exited if that already existed. It
    crash-looped until an administrator deleted the Secret.
Fix: Use the existing Secret.
Fault: Any crash or restart, or a lost response at the creation.
"""

import sys

from framework import *

STEPS = [[manifest("App")]]


def start():
    config = manifest("Secret", "operator", data={"key": random_password()})
    try:
        if fixed:
            ensure(config)
        else:
            create(config)
    except ApiError as error:
        sys.exit(f"cannot store the configuration: {error}")


def reconcile(name):
    set_status(cached("App", name), ready=True)


run(STEPS, reconcile, start=start)
