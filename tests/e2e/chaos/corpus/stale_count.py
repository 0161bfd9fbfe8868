"""Pods are counted in a cache that does not contain the latest creations.

Report: https://github.com/ray-project/kuberay/issues/715
Bug: KubeRay created as many workers as its cache lacked. With a lagging cache, it created too many, and later
    deleted arbitrary ones, which could hold state.
Fix: Give each worker a deterministic name, so that a repeated creation fails.
Fault: A lagging watch of pods.
"""

from framework import *

STEPS = [[manifest("App", spec={"workers": 1})]]


def reconcile(name):
    app, pods = cached("App", name), cached_list("Pod")
    if not app:
        return
    if fixed:
        names = (f"{name}-{index}" for index in range(app.spec.workers))
        missing = [worker for worker in names if not cached("Pod", worker)]
    else:
        missing = [f"{name}-"] * (app.spec.workers - len(pods))
    for worker in missing:
        create(manifest("Pod", worker, app, spec=pod_spec()))
    for pod in pods[app.spec.workers :]:
        delete(pod)
    if missing:
        return 1.5


run(STEPS, reconcile, watch=["App", "Pod"])
