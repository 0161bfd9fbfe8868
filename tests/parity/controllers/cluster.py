"""A client for one server of the layout `controllers` in side.sh, with a cache that watches keep current."""
import bisect, collections, contextlib, http.client, json, os, re, ssl, threading, time
from pathlib import Path

DEADLINE_S = 300
# Each resource and its API group. A restore follows this order, in which dependents precede their owners.
RESOURCES = dict(
    namespaces="", nodes="", clusterroles="rbac.authorization.k8s.io", storageclasses="storage.k8s.io", persistentvolumes="",
    persistentvolumeclaims="", serviceaccounts="", secrets="", configmaps="", resourceclaimtemplates="resource.k8s.io",
    resourceclaims="resource.k8s.io", pods="", controllerrevisions="apps", replicasets="apps", endpointslices="discovery.k8s.io",
    endpoints="", services="", replicationcontrollers="", deployments="apps", daemonsets="apps", statefulsets="apps", jobs="batch",
    cronjobs="batch", poddisruptionbudgets="policy", resourcequotas="")
# The resources that only scripts use. Again, the cluster-scoped ones come first.
SCRIPTED = dict(
    apiservices="apiregistration.k8s.io", certificatesigningrequests="certificates.k8s.io", servicecidrs="networking.k8s.io",
    csidrivers="storage.k8s.io", volumeattachments="storage.k8s.io", volumeattributesclasses="storage.k8s.io",
    horizontalpodautoscalers="autoscaling", leases="coordination.k8s.io", events="")
CLUSTER_SCOPED = list(RESOURCES)[:5] + list(SCRIPTED)[:6]
HASH_LABELS = "pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash"


class IdleClock:
    """Records the moments at which no other process in the PID namespace is running or waiting for a CPU.

    At such a moment the controllers wait only for timers, regardless of the machine's load.
    """

    def __init__(self):
        self.moments_s = []

    def idle_s(self, since_s):
        """Returns the span of the later idle moments. It takes several, because reading /proc is not atomic."""
        later = self.moments_s[bisect.bisect(self.moments_s, since_s):]
        return later[-2] - later[1] if len(later) > 3 else 0

    def tick(self):
        time.sleep(0.05)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            others = (pid for pid in os.listdir("/proc") if pid.isdigit() and int(pid) != os.getpid())
            threads = (f"/proc/{pid}/task/{thread}/stat" for pid in others for thread in os.listdir(f"/proc/{pid}/task"))
            if not any(re.search(rb"\) [RD] ", Path(thread).read_bytes()) for thread in threads):
                self.moments_s.append(time.monotonic())


class Namespace:
    """The objects in a namespace, and the cluster-scoped objects whose names start with its name."""

    def __init__(self):
        self.objects, self.pods_created, self.changed_s = {}, 0, 0


def path(resource, namespace=None, name=None):
    group = (RESOURCES | SCRIPTED)[resource]
    prefix = {"": "/api/v1", "autoscaling": "/apis/autoscaling/v2"}.get(group, f"/apis/{group}/v1")
    scope = f"/namespaces/{namespace}" if namespace and resource not in CLUSTER_SCOPED else ""
    return f"{prefix}{scope}/{resource}" + (f"/{name}" if name else "")


class Cluster:
    def __init__(self, port, resources=RESOURCES):
        self.port, self.namespaces = port, collections.defaultdict(Namespace)
        # Stable replacements for generated names and template hashes.
        self.aliases = {}
        self.tls = ssl._create_unverified_context()
        self.connection, self.used_s = self.connect(DEADLINE_S), 0
        for resource in resources:
            threading.Thread(target=self.watch, args=[resource], daemon=True).start()

    def connect(self, timeout_s):
        return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=timeout_s)

    def request(self, method, url, body=None):
        """Returns the Status of a rejected request, or nothing."""
        # The server closes idle connections.
        if time.monotonic() - self.used_s > 5:
            self.connection.close()
        media = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        self.connection.request(method, url, json.dumps(body).encode(), {"Authorization": "Bearer token", "Content-Type": media})
        response = self.connection.getresponse()
        text, self.used_s = response.read(), time.monotonic()
        return json.loads(text) if response.status >= 300 else None

    def resync(self, namespace):
        """Triggers the controllers with a write that changes only `managedFields`."""
        for (resource, name), item in self.namespaces[namespace].objects.copy().items():
            if resource in ("pods", "services", "endpoints", "deployments", "daemonsets", "statefulsets", "jobs", "poddisruptionbudgets"):
                entry = dict(manager=item["metadata"]["resourceVersion"], operation="Update", apiVersion=item["apiVersion"], fieldsType="FieldsV1", fieldsV1={"f:spec": {}})
                self.request("PATCH", path(resource, namespace, name), dict(metadata=dict(managedFields=[entry])))

    def watch(self, resource):
        version = ""
        while True:
            connection = self.connect(None)
            url = f"{path(resource)}?watch=1&allowWatchBookmarks=true&resourceVersion={version}"
            connection.request("GET", url, headers={"Authorization": "Bearer token"})
            for change in map(json.loads, connection.getresponse()):
                assert change.get("type", "ERROR") != "ERROR", change
                version = change["object"]["metadata"]["resourceVersion"]
                if change["type"] != "BOOKMARK":
                    self.record(resource, change["type"], change["object"])

    def record(self, resource, change, item, namespace=None):
        metadata = item["metadata"]
        metadata.pop("managedFields", None)
        name, labels = metadata["name"], metadata.get("labels", {})
        namespace = self.namespaces[namespace or metadata.get("namespace") or name.split("-")[0]]
        namespace.changed_s = time.monotonic()
        if change == "ADDED":
            namespace.pods_created += resource == "pods"
            if "generateName" in metadata and len(name) == len(metadata["generateName"]) + 5:
                self.aliases[name] = metadata["generateName"] + "*"
            # The image identifies a template.
            if resource in ("replicasets", "controllerrevisions"):
                image = item.get("data", item)["spec"]["template"]["spec"]["containers"][0]["image"]
                self.aliases.update({labels[key]: image for key in HASH_LABELS if key in labels})
        if change == "DELETED":
            del namespace.objects[resource, name]
        else:
            namespace.objects[resource, name] = item
