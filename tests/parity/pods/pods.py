"""`pods.py DIRECTORY SHAPE...` runs shapes on the node of side.sh and writes what it observes to DIRECTORY/SHAPE.json."""
import concurrent.futures, copy, functools, json, os, subprocess, sys, threading, time
from pathlib import Path

import yaml

sys.path.append(str(Path(__file__).resolve().parent.parent / "harness"))

import client, images, observe

HERE = Path(__file__).resolve().parent
SHAPES = yaml.safe_load((HERE / "shapes.yaml").read_text())
NAMESPACE = "/api/v1/namespaces/default"
PODS_AT_ONCE = 6
DEADLINE_S = 60
OBJECTS = [
    (f"{NAMESPACE}/configmaps", "config", dict(data={"a": "1", "b.conf": "two\nlines", ".hidden": "", "1-x": "$(a)"}, binaryData={"binary": "AP8="})),
    (f"{NAMESPACE}/configmaps", "empty", {}),
    (f"{NAMESPACE}/secrets", "secret", dict(stringData={"a": "secret", "key": "value\n"})),
    (f"{NAMESPACE}/serviceaccounts", "other", {}),
    (f"{NAMESPACE}/services", "my-web", dict(spec=dict(clusterIP="10.96.0.80", ports=[dict(name="a-b", port=80), dict(name="dns", port=53, protocol="UDP")]))),
    ("/apis/node.k8s.io/v1/runtimeclasses", "runc", dict(handler="runc", overhead=dict(podFixed=dict(cpu="10m", memory="8Mi")))),
    ("/apis/node.k8s.io/v1/runtimeclasses", "unknown", dict(handler="unknown")),
]
SECCOMP = dict(defaultAction="SCMP_ACT_ALLOW", syscalls=[dict(names=["personality"], action="SCMP_ACT_ERRNO", errnoRet=13)])


@functools.cache
def connection(thread):
    return client.connect(DEADLINE_S)


def request(method, path, body=None):
    server = connection(threading.get_ident())
    media = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    server.request(method, path, body and json.dumps(body), {"Content-Type": media})
    response = server.getresponse()
    result = json.load(response)
    if response.status >= 300:
        raise RuntimeError(f"{method} {path}: {result['message']}")
    return result


def poll(check):
    deadline = time.monotonic() + DEADLINE_S
    while not (result := check()) and time.monotonic() < deadline:
        time.sleep(0.3)
    return result


def container(name, fields):
    fields = {"name": name, "image": "localhost:5000/default:1", **fields}
    if "sh" in fields:
        fields["command"] = ["/bin/sh", "-c", fields.pop("sh")]
    if "security" in fields:
        fields["securityContext"] = fields.pop("security")
    if "mounts" in fields:
        fields["volumeMounts"] = [{"name": "v0", "mountPath": "/v", **mount} for mount in fields.pop("mounts")]
    return fields


def local_claim(name):
    path = Path(f"/var/lib/host/{name}")
    path.mkdir()
    common, size = dict(accessModes=["ReadWriteOnce"], storageClassName=""), dict(storage="1Mi")
    affinity = dict(required=dict(nodeSelectorTerms=[dict(matchExpressions=[dict(key="kubernetes.io/hostname", operator="Exists")])]))
    request("POST", "/api/v1/persistentvolumes", dict(metadata=dict(name=name), spec=dict(common, capacity=size, local=dict(path=str(path)), nodeAffinity=affinity)))
    request("POST", f"{NAMESPACE}/persistentvolumeclaims", dict(metadata=dict(name=name), spec=dict(common, volumeName=name, resources=dict(requests=size))))
    poll(lambda: request("GET", f"{NAMESPACE}/persistentvolumeclaims/{name}")["status"]["phase"] == "Bound")


def manifest(name, shape):
    spec = dict(nodeName="node", restartPolicy="Never", automountServiceAccountToken=False, enableServiceLinks=False) | shape.pop("spec", {})
    # The finalizer keeps the last status readable.
    metadata = dict(name=name, finalizers=["example.com/test"]) | shape.pop("metadata", {})
    if image := {key: shape.pop(key) for key in ("config", "layers", "format") if key in shape}:
        shape["image"] = images.build(name, **image)
    if "claim" in shape:
        local_claim(name)
        shape["volumes"] = [dict(persistentVolumeClaim=dict(shape.pop("claim"), claimName=name))]
    if "volumes" in shape:
        spec["volumes"] = [dict(volume, name=f"v{index}") for index, volume in enumerate(shape.pop("volumes"))]
        shape.setdefault("mounts", [{}])
    spec["securityContext"] = shape.pop("podSecurity", {})
    spec["initContainers"] = [container(f"init{index}", fields) for index, fields in enumerate(shape.pop("init", []))]
    others = [container("second", shape.pop("second"))] if "second" in shape else []
    return dict(metadata=metadata, spec=dict(spec, containers=[container("main", shape), *others]))


def outcome(path, until):
    """Returns the state in which the pod has settled and the pod, or nothing while it still changes."""
    pod = request("GET", path)
    statuses, phase = observe.statuses(pod), pod["status"]["phase"]
    if phase in ("Succeeded", "Failed"):
        is_stopped = ("status.conditions.PodReadyToStartContainers.status", "True") not in observe.flatten("status", pod["status"])
        return is_stopped and (phase, pod)
    for status in statuses:
        reason = status["state"].get("waiting", {}).get("reason", "").replace("ImagePullBackOff", "ErrImagePull")
        if reason.startswith(("Err", "Invalid", "CreateContainer")):
            return reason, pod
    if phase == "Pending" or until == "Unhealthy":
        for event in request("GET", f"{NAMESPACE}/events?fieldSelector=type=Warning,involvedObject.uid={pod['metadata']['uid']}")["items"]:
            is_transient = "cache" in event["message"]
            if event["reason"] in ("FailedMount", "FailedCreatePodSandBox") and phase == "Pending" and not is_transient:
                return event["reason"], dict(pod, status=dict(phase=phase, message=event["message"]))
            if event["reason"] == until:
                until = "main.started=True"
    has_probed = all("probe done" in dict(observe.log(pod, status)) for status in statuses if "running" in status["state"])
    values = [f"{key}={value}" for key, value in observe.flatten("", pod["status"])]
    is_reached = until != "exit" and all(any(part in value for value in values) for part in until.split(" and "))
    return has_probed and is_reached and (phase, pod)


def run(name):
    shape = copy.deepcopy(SHAPES[name])
    until, then = shape.pop("until", "ContainersReady.status=True"), shape.pop("then", None)
    pod = request("POST", f"{NAMESPACE}/pods?fieldValidation=Strict", manifest(name, shape))
    path = f"{NAMESPACE}/pods/{pod['metadata']['name']}"
    if then:
        poll(lambda: outcome(path, "ContainersReady.status=True"))
        if then == "delete":
            request("DELETE", path)
        else:
            request("PATCH", path + then.pop("subresource", ""), then)
    state, pod = poll(lambda: outcome(path, until)) or ("timeout", request("GET", path))
    pairs = [("outcome", state), *observe.describe(pod)]
    request("DELETE", path + "?gracePeriodSeconds=1")
    # The pod's resources count against the node until the pod exits.
    if "resources" in str(SHAPES[name]):
        poll(lambda: outcome(path, "exit"))
    request("PATCH", path, dict(metadata=dict(finalizers=None)))
    Path(sys.argv[1], name + ".json").write_text(json.dumps(dict(shape=SHAPES[name], pairs=pairs), indent=0))


def main():
    subprocess.run(["cc", "-static", "-Os", "-s", "-o", "/run/probe", HERE / "probe.c"], check=True)
    images.build("default")
    images.serve()
    for path, name, body in OBJECTS:
        request("POST", path, dict(body, metadata=dict(name=name)))
    if not poll(lambda: (".items.0.status.conditions.Ready.status", "True") in observe.flatten("", request("GET", "/api/v1/nodes"))):
        sys.exit("the node did not become ready")
    os.makedirs("/var/lib/kubelet/seccomp", exist_ok=True)
    Path("/var/lib/kubelet/seccomp/profile.json").write_text(json.dumps(SECCOMP))
    with concurrent.futures.ThreadPoolExecutor(PODS_AT_ONCE) as pool:
        for name, future in [(name, pool.submit(run, name)) for name in sys.argv[2:]]:
            if error := future.exception():
                print(f"{name}: {error!r}", flush=True)


if __name__ == "__main__":
    main()
