"""A deletion that is noticed during a relist does not reach the handler.

Report: https://github.com/grafana/grafana-app-sdk/issues/1352
Bug: client-go reports such a deletion as a tombstone. The SDK could not convert it and dropped the event, so
    operators without finalizers did not clean up. Here, a ConfigMap represents what they manage. It is also
    watched, so both variants clean up after a restart.
Fix: Handle a tombstone like any other deletion.
Fault: An expired watch of Apps when the workload deletes the App.
"""

from framework import *

STEPS = [[manifest("App")], Delete([manifest("App")])]


def accept(event, changed):
    if changed.kind == "ConfigMap":
        return event == "ADDED"
    return fixed or event != "TOMBSTONE"


def reconcile(name):
    if get("App", name):
        ensure(manifest("ConfigMap", name, data={"registered": "true"}))
    elif registration := get("ConfigMap", name):
        delete(registration)


run(STEPS, reconcile, watch=["App", "ConfigMap"], accept=accept)
