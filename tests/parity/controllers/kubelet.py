"""Stands in for the scheduler and the kubelets. It acts only as a step, so that every stage of a rollout is compared."""
import itertools

from cluster import path

# With this timestamp, `minReadySeconds` and a Job's back-off have already expired.
PAST = "2020-01-01T00:00:00Z"
ADDRESSES = (f"10.244.{index // 250 % 250}.{index % 250 + 1}" for index in itertools.count())


def url(pod):
    return path("pods", pod["metadata"]["namespace"], pod["metadata"]["name"])


def is_pending(pod):
    return pod["status"]["phase"] == "Pending" and not is_terminating(pod)


def is_terminating(pod):
    return bool(pod["metadata"].get("deletionGracePeriodSeconds"))


def report(cluster, pod, phase, ready=False, exit_code=None, **fields):
    state = dict(running=dict(startedAt=PAST)) if exit_code is None else dict(terminated=dict(exitCode=exit_code, finishedAt=PAST))
    container = dict(name="main", image="image", imageID="", ready=ready, restartCount=0, state=state)
    conditions = [dict(type="Ready", status=str(ready), lastTransitionTime=PAST)]
    return cluster.request("PATCH", url(pod) + "/status", dict(status=dict(fields, phase=phase, conditions=conditions, containerStatuses=[container])))


def start(cluster, pod):
    # Only DaemonSet pods have no node.
    if "nodeName" not in pod["spec"]:
        terms = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
        target = dict(name=terms[0]["matchFields"][0]["values"][0])
        cluster.request("POST", url(pod) + "/binding", dict(metadata=dict(name=pod["metadata"]["name"]), target=target))
    address = next(ADDRESSES)
    return report(cluster, pod, "Running", ready=True, podIP=address, podIPs=[dict(ip=address)])


def terminate(cluster, pod):
    if pod["metadata"].get("finalizers") and pod["status"]["phase"] not in ("Succeeded", "Failed"):
        report(cluster, pod, "Failed", exit_code=137)
    cluster.request("DELETE", url(pod), dict(gracePeriodSeconds=0, preconditions=dict(uid=pod["metadata"]["uid"])))
