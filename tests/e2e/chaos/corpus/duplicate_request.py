"""A creation that timed out is repeated under another generated name.

Report: https://github.com/cert-manager/cert-manager/issues/4956
    and https://github.com/cert-manager/cert-manager/pull/5487
Bug: cert-manager created a CertificateRequest with `generateName` if its cache had none for the next revision,
    and then waited for the cache. A creation that was still in flight escaped this check. The two requests for
    one revision blocked the issuance. Here, a ConfigMap represents the CertificateRequest.
Fix: Derive the name from the revision.
Fault: The creation times out, and is executed after its retry.
"""

import time

from framework import *

STEPS = [[manifest("App")]]


def reconcile(name):
    app = cached("App", name)
    if not app or cached_list("ConfigMap"):
        return
    request = manifest("ConfigMap", f"{name}-1" if fixed else f"{name}-", app, data={"revision": "1"})
    created, deadline = create(request), time.monotonic() + 5
    while not cached("ConfigMap", created.metadata.name):
        if time.monotonic() > deadline:
            raise ApiError("the request did not appear in the cache")
        time.sleep(0.1)


run(STEPS, reconcile, watch=["App", "ConfigMap"])
