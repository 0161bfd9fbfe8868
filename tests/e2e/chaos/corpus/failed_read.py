"""A failed read is taken for a missing object.

Report: https://github.com/zalando/skipper/issues/406
Bug: Skipper left out an Ingress if it could not read its Service, whatever the error. A brief outage of the API
    server removed working routes until the next poll. Here, a ConfigMap represents the route.
Fix: Remove a route only after status 404.
Fault: A rejection of the Service's read in the second step.
"""

from framework import *

STEPS = [
    [manifest("Service", spec={"ports": [{"port": 80}]}), manifest("App", spec={"path": "/old"})],
    [manifest("App", spec={"path": "/new"})],
]


def reconcile(name):
    app = get("App", name)
    try:
        backend = get("Service", name)
    except ApiError:
        if fixed:
            raise
        backend = None
    if not backend:
        if route := get("ConfigMap", name):
            delete(route)
        return 1
    route = ensure(manifest("ConfigMap", name, app, data=app.spec))
    if route.data != app.spec:
        patch(route, data=app.spec)


run(STEPS, reconcile)
