"""A small controller framework in the manner of client-go and controller-runtime.

    python3 NAME.py [--fixed]          runs the bug, or its fixed twin, against $KUBECONFIG
    python3 NAME.py --write-steps DIR  writes the workload, and prints the flags that `kontiki chaos` needs

All objects are in the namespace `default`. Their label `app` is the key in the work queue. Each search starts a
program hundreds of times, so this module imports little.
"""

import binascii, http.client, json, os, select, ssl, sys, threading, time

fixed = "--fixed" in sys.argv

# The first retry is later than controller-runtime's 5 ms, so that it does not race with the watch event of a
# write whose response was lost. The last is well below the default --timeout.
RETRY_SECONDS_MIN, RETRY_SECONDS_MAX = 0.2, 2
REQUEST_SECONDS_MAX = 30
# About half of client-go's defaults. With a shorter Lease, a busy machine would cause failovers.
LEASE_SECONDS, RENEW_SECONDS_MAX, ELECTION_PERIOD_SECONDS = 8, 6, 1
FINALIZER = "example.com/cleanup"

# The API version and resource of each kind, and whether it is namespaced.
KINDS = {
    "App": ("example.com/v1", "apps", True),
    "ClusterRoleBinding": ("rbac.authorization.k8s.io/v1", "clusterrolebindings", False),
    "ConfigMap": ("v1", "configmaps", True),
    "Deployment": ("apps/v1", "deployments", True),
    "Job": ("batch/v1", "jobs", True),
    "Lease": ("coordination.k8s.io/v1", "leases", True),
    "PersistentVolume": ("v1", "persistentvolumes", False),
    "PersistentVolumeClaim": ("v1", "persistentvolumeclaims", True),
    "Pod": ("v1", "pods", True),
    "Secret": ("v1", "secrets", True),
    "Service": ("v1", "services", True),
    "StatefulSet": ("apps/v1", "statefulsets", True),
    "StorageClass": ("storage.k8s.io/v1", "storageclasses", False),
}


class Object(dict):
    """A JSON object whose fields are attributes. A missing field is an empty object, which is false."""

    def __getattr__(self, field):
        return self.get(field, Object())


class ApiError(Exception):
    """A request failed. After a connection error or a timeout, a write may still be executed."""


class NotFound(ApiError):
    pass


class AlreadyExists(ApiError):
    pass


class Conflict(ApiError):
    pass


class Expired(ApiError):
    pass


# Manifests


def manifest(kind, name="a", owner=None, **fields):
    """Returns an object. A name that ends with a hyphen is a `generateName`."""
    metadata = {"generateName" if name.endswith("-") else "name": name, "labels": {"app": name.split("-")[0]}}
    if owner:
        reference = {"apiVersion": owner.apiVersion, "kind": owner.kind, "controller": True}
        metadata["ownerReferences"] = [{**reference, "name": owner.metadata.name, "uid": owner.metadata.uid}]
    return _parse(json.dumps({"apiVersion": KINDS[kind][0], "kind": kind, "metadata": metadata, **fields}))


def pod_spec(**fields):
    return {"containers": [{"name": "main", "image": "example.com/server"}], **fields}


def claim_spec(size="1Gi", **fields):
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, **fields}


def workload(kind, name="a", owner=None, replicas=1, annotations=None, claim=None):
    """Returns a Deployment or StatefulSet. The annotations are those of its pods."""
    template = {"metadata": {"labels": {"app": name}, "annotations": annotations or {}}, "spec": pod_spec()}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    if kind == "StatefulSet":
        # Without nodes, no pod becomes ready.
        spec["podManagementPolicy"] = "Parallel"
    if claim:
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
    return manifest(kind, name, owner, spec=spec)


def random_password():
    """Returns a value for a Secret's `data`."""
    return binascii.b2a_base64(os.urandom(16).hex().encode(), newline=False).decode()


def checksum(data):
    return f"{binascii.crc32(json.dumps(data, sort_keys=True).encode()):08x}"


def now():
    seconds = time.time()
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{int(seconds % 1 * 1e6):06}Z"


# Reads


def cached(kind, name):
    """Returns an object from the informer's cache, or None."""
    return _caches[kind].get(name)


def cached_list(kind):
    return list(_caches[kind].values())


def get(kind, name):
    """Returns an object from the API server, or None."""
    try:
        return _request("GET", _path(kind, name))
    except NotFound:
        return None


def live_list(kind):
    return list(_list(kind, "")[0].values())


# Writes


def create(desired):
    return _request("POST", _path(desired.kind), desired)


def ensure(desired):
    """Returns the live object with this name, and creates it if it is missing."""
    return get(desired.kind, desired.metadata.name) or create(desired)


def patch(current, lock=True, subresource="", **changes):
    """Sends a merge patch. It fails if the object was replaced or, with `lock`, changed since it was read."""
    precondition = "resourceVersion" if lock else "uid"
    changes["metadata"] = {**changes.get("metadata", {}), precondition: current.metadata[precondition]}
    return _request("PATCH", _path(current.kind, current.metadata.name) + subresource, changes)


def set_status(app, **fields):
    """Patches the status, unless it already has these values."""
    if all(app.status.get(field) == value for field, value in fields.items()):
        return app
    return patch(app, subresource="/status", status=fields)


def annotate_pods(current, lock=True, **annotations):
    """Patches a workload's pod template, which starts a rollout, unless it already has these annotations."""
    if not annotations.items() <= current.spec.template.metadata.annotations.items():
        patch(current, lock, spec={"template": {"metadata": {"annotations": annotations}}})


def add_finalizer(app):
    return app if app.metadata.finalizers else patch(app, metadata={"finalizers": [FINALIZER]})


def remove_finalizer(app):
    patch(app, metadata={"finalizers": None})


def delete(current, **options):
    """Deletes an object, but not a successor with the same name."""
    delete_by_name(current.kind, current.metadata.name, preconditions={"uid": current.metadata.uid}, **options)


def delete_by_name(kind, name, **options):
    _request("DELETE", _path(kind, name), {"apiVersion": "v1", "kind": "DeleteOptions", **options})


# The controller


class Delete(list):
    """A workload step that deletes its objects. A plain list applies them."""


class Election:
    """Leader election with a Lease. Like client-go, it measures expiry on the local clock."""

    def __init__(self):
        digits = os.urandom(16).hex()
        self.identity = "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))
        self._leads_until = 0
        self._version, self._expires_at = None, 0

    def is_leader(self):
        return time.monotonic() < self._leads_until

    def acquire(self):
        """Blocks until this replica leads. It then renews the Lease, or campaigns again, in the background."""
        _spawn(self._campaign)
        while not self.is_leader():
            time.sleep(0.1)

    def _campaign(self):
        while True:
            try:
                self._renew()
            except ApiError as error:
                log(f"cannot renew the Lease: {error}")
            time.sleep(ELECTION_PERIOD_SECONDS)

    def _renew(self):
        started = time.monotonic()
        spec = {"holderIdentity": self.identity, "leaseDurationSeconds": LEASE_SECONDS, "renewTime": now()}
        lease = ensure(manifest("Lease", "operator", spec=spec))
        if lease.metadata.resourceVersion != self._version:
            self._version, self._expires_at = lease.metadata.resourceVersion, time.monotonic() + LEASE_SECONDS
        if lease.spec.holderIdentity == self.identity or time.monotonic() > self._expires_at:
            _request("PUT", _path("Lease", "operator"), {**lease, "spec": spec})
            self._leads_until = started + RENEW_SECONDS_MAX


def run(steps, reconcile, watch=("App",), accept=None, start=None, reconnect=True, nodes=0, flags=()):
    """Runs the program as its command line asks.

    `reconcile(key)` is retried with exponential backoff after an `ApiError`. It may return a number of seconds
    after which it is called again. `accept(event, object)` filters the events ADDED, MODIFIED, DELETED and
    TOMBSTONE, which is a deletion that only a relist revealed. `start()` runs before the informers start.
    Without `reconnect`, an informer stops if its watch fails with an error other than status 410.
    """
    if sys.argv[1:2] == ["--write-steps"]:
        _write_steps(steps, sys.argv[2])
        print("--nodes", nodes, *flags)
        return
    _configure(os.environ["KUBECONFIG"])
    if start:
        start()
    queue = _Queue()

    def notify(event, changed):
        if not accept or accept(event, changed):
            queue.add(changed.metadata.labels.app)

    for kind in watch:
        _spawn(_inform, kind, notify, reconnect)
    while len(_caches) < len(watch):
        time.sleep(0.01)
    _work(queue, reconcile)


def log(text):
    sys.stderr.write(f"{text}\n")


def _write_steps(steps, directory):
    os.makedirs(directory, exist_ok=True)
    for number, step in enumerate(steps, 1):
        with open(f"{directory}/{number}-{'delete' if isinstance(step, Delete) else 'apply'}.yaml", "w") as file:
            file.writelines(f"---\n{json.dumps(item)}\n" for item in step)


def _work(queue, reconcile):
    delays = {}
    while True:
        key = queue.take()
        try:
            delay = reconcile(key)
            delays.pop(key, None)
        except ApiError as error:
            log(f"cannot reconcile {key}: {error}")
            delay = delays.get(key, RETRY_SECONDS_MIN)
            delays[key] = min(2 * delay, RETRY_SECONDS_MAX)
        if delay:
            queue.add(key, delay)


class _Queue:
    """A work queue that holds each key once, with the earliest time at which it is due."""

    def __init__(self):
        self._due, self._changed = {}, threading.Condition()

    def add(self, key, delay=0):
        with self._changed:
            self._due[key] = min(time.monotonic() + delay, self._due.get(key, float("inf")))
            self._changed.notify()

    def take(self):
        with self._changed:
            while True:
                key = min(self._due, key=self._due.get, default=None)
                if key and self._due[key] <= time.monotonic():
                    del self._due[key]
                    return key
                self._changed.wait(key and self._due[key] - time.monotonic())


def _spawn(function, *arguments):
    # Like a panic in Go, an unexpected exception terminates the process.
    threading.excepthook = lambda failure: (threading.__excepthook__(failure), os._exit(1))
    threading.Thread(target=function, args=arguments, daemon=True).start()


# Informers

# The objects by kind and name. A change replaces a kind's whole dictionary, so readers need no lock.
_caches = {}


def _inform(kind, notify, reconnect):
    version = None
    while True:
        try:
            version = version or _relist(kind, notify)
            for event in _watch(kind, version):
                changed, version = event.object, event.object.metadata.resourceVersion
                objects = {**_caches[kind], changed.metadata.name: changed}
                if event.type == "DELETED":
                    del objects[changed.metadata.name]
                _caches[kind] = objects
                notify(event.type, changed)
        except Expired:
            version = None
        except ApiError as error:
            log(f"cannot watch {kind}: {error}")
            if version and not reconnect:
                return
        time.sleep(RETRY_SECONDS_MIN)


def _relist(kind, notify):
    """Replaces the cache, and returns its resource version. Only the first list accepts a stale state."""
    before = _caches.get(kind, {})
    after, version = _list(kind, "" if kind in _caches else "&resourceVersion=0")
    _caches[kind] = after
    for name, listed in after.items():
        if name not in before:
            notify("ADDED", listed)
        elif listed.metadata.resourceVersion != before[name].metadata.resourceVersion:
            notify("MODIFIED", listed)
    for name in before.keys() - after.keys():
        notify("TOMBSTONE", before[name])
    return version


def _list(kind, query):
    listed = _request("GET", f"{_path(kind)}?labelSelector=app{query}")
    objects = {item.metadata.name: Object(item, apiVersion=KINDS[kind][0], kind=kind) for item in listed["items"]}
    return objects, listed.metadata.resourceVersion


def _watch(kind, version):
    connection, pending = _connect(None), b""
    try:
        response = _send(connection, "GET", f"{_path(kind)}?labelSelector=app&watch=true&resourceVersion={version}")
        # Unlike `readline`, `read1` distinguishes a broken connection from the end of the response.
        while chunk := response.read1():
            *lines, pending = (pending + chunk).split(b"\n")
            for event in map(_parse, lines):
                if event.type == "ERROR":
                    raise _error(event.object.code, event.object)
                yield event
    except (OSError, http.client.HTTPException) as error:
        raise ApiError(repr(error)) from error
    finally:
        connection.close()


# HTTP

_server = Object()
_thread = threading.local()


def _configure(path):
    with open(path) as file:
        config = _parse(file.read())
    cluster, user = config.clusters[0].cluster, config.users[0].user
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cadata=binascii.a2b_base64(cluster["certificate-authority-data"]).decode())
    headers = {"User-Agent": "operator"}
    if user.token:
        headers["Authorization"] = f"Bearer {user.token}"
    else:
        tls.load_cert_chain(_pipe(user["client-certificate-data"]), _pipe(user["client-key-data"]))
    _server.update(address=cluster.server.removeprefix("https://"), tls=tls, headers=headers)


def _pipe(encoded):
    """Returns a path from which the decoded value can be read once. A killed process would leak a file."""
    reader, writer = os.pipe()
    os.write(writer, binascii.a2b_base64(encoded))
    os.close(writer)
    return f"/dev/fd/{reader}"


def _path(kind, name=None):
    version, resource, is_namespaced = KINDS[kind]
    parts = ["/api" if version == "v1" else "/apis", version, is_namespaced and "namespaces/default", resource, name]
    return "/".join(filter(None, parts))


def _connect(timeout):
    return http.client.HTTPSConnection(_server.address, context=_server.tls, timeout=timeout)


def _request(method, path, body=None):
    connection = _thread.connection = getattr(_thread, "connection", None) or _connect(REQUEST_SECONDS_MAX)
    # An idle connection is readable only if the server has closed it.
    if connection.sock and select.select([connection.sock], [], [], 0)[0]:
        connection.close()
    try:
        return _parse(_send(connection, method, path, body).read())
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise ApiError(f"{method} {path}: {error!r}") from error


def _send(connection, method, path, body=None):
    media_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    connection.request(method, path, body and json.dumps(body), {**_server.headers, "Content-Type": media_type})
    response = connection.getresponse()
    if response.status < 400:
        return response
    text = response.read().decode()
    raise _error(response.status, _parse(text) if text.startswith("{") else Object(message=text))


def _error(code, status):
    conflict = AlreadyExists if status.reason == "AlreadyExists" else Conflict
    return {404: NotFound, 409: conflict, 410: Expired}.get(code, ApiError)(f"{code} {status.message}")


def _parse(text):
    return json.loads(text, object_hook=Object)
