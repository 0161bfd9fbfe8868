"""`expand.py [POD]` expands the shorthand of README.md in the YAML on standard input, and prints JSON.

With an argument, the input is the spec of a pod with that name.
"""
import json, os, sys

import yaml


def shell(script):
    # The node would expand `$(NAME)`, and reduce `$$` to `$`.
    return ["/bin/sh", "-c", script.replace("$", "$$")]


def expand_pod(pod, subject):
    spec = pod["spec"]
    pod.setdefault("metadata", {}).setdefault("annotations", {})["parity/subject"] = subject
    if not spec.keys() & {"nodeName", "nodeSelector", "affinity", "schedulerName"}:
        spec.update(dict(nodeSelector={"parity/case": os.environ["NS"]}) if os.environ.get("HAS_FAKE_NODES") else dict(nodeName="node"))
    spec.setdefault("automountServiceAccountToken", False)
    spec["volumes"] = [*spec.get("volumes", []), dict(name="out", hostPath=dict(path=os.environ["OUT"]))]
    for container in *spec.get("initContainers", []), *spec["containers"]:
        container.setdefault("name", "main")
        container.setdefault("image", "localhost:5000/default:1")
        container["env"] = [*container.get("env", []), dict(name="SUBJECT", value=subject)]
        container["volumeMounts"] = [*container.get("volumeMounts", []), dict(name="out", mountPath="/out")]
        if "sh" in container:
            container["command"] = shell(container.pop("sh"))
        probes = (container.get(kind + "Probe") for kind in ("startup", "liveness", "readiness"))
        for handler in *probes, *container.get("lifecycle", {}).values():
            if isinstance(handler, dict) and "sh" in handler:
                handler["exec"] = dict(command=["/bin/sh", "-c", handler.pop("sh")])


def expand(value, subject):
    if isinstance(value, dict) and "containers" in (value.get("spec") or {}):
        expand_pod(value, subject)
    elif isinstance(value, dict):
        for child in value.values():
            expand(child, subject)


for item in yaml.safe_load_all(sys.stdin):
    if sys.argv[1:]:
        item = dict(apiVersion="v1", kind="Pod", metadata=dict(name=sys.argv[1]), spec=item)
    expand(item, item["metadata"].get("name", "generated"))
    print(json.dumps(item))
