"""The workload. Each round creates objects with new names, uses them, and deletes them."""
import base64, http.client, json, os, ssl, time
from pathlib import Path

DEADLINE_S = 120
IMAGE = "docker.io/library/kontiki-hello:1"
# Random data that each round writes, so that the store purges its log and merges its files within minutes.
BALLAST_BYTES = 384 << 10
# Store keys that each round writes. With these, the key cache and the block cache stop growing within 15 minutes.
FILLER_KEYS, FILLER_KEY_BYTES = 128, 2 << 10
# Longer than the interval between memtable flushes, which is about 26 rounds.
FILLER_LIFETIME_ROUNDS = 30
# No API serves this resource. Outside /registry, history would be kept for four hours despite --history-retention.
FILLER_PREFIX = "/registry/aging.test/fillers/default"


class Client:
    """A client for a JSON API."""

    def __init__(self, address, port, tls):
        self.connection = http.client.HTTPSConnection(address, port, context=tls, timeout=DEADLINE_S)
        self.used_s = 0

    def send(self, method, url, body=None, user=None):
        # The server closes idle connections.
        if time.monotonic() - self.used_s > 5:
            self.connection.close()
        headers = {"Content-Type": "application/json"} | ({"Impersonate-User": user} if user else {})
        self.connection.request(method, url, body and json.dumps(body).encode(), headers)
        response = self.connection.getresponse()
        text, self.used_s = response.read().decode(), time.monotonic()
        return response.status, text

    def until(self, codes, method, url, body=None, user=None, containing=""):
        """Repeats a request until the response is as expected, and returns its body."""
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            try:
                code, text = self.send(method, url, body, user)
            except (OSError, http.client.HTTPException) as error:
                code, text, self.used_s = 0, repr(error), 0
            if code in codes and containing in text:
                return text
            assert code not in (400, 422) and time.monotonic() < deadline_s, f"{method} {url}: {code} {text}"
            time.sleep(0.3)


class Server(Client):
    """A client for one server, with the credentials of the kubeconfig in the working directory."""

    def __init__(self, address):
        config = json.loads(Path("kubeconfig").read_text())
        user, ca = config["users"][0]["user"], config["clusters"][0]["cluster"]["certificate-authority-data"]
        Path("admin.pem").write_bytes(b"".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
        tls = ssl.create_default_context(cadata=base64.b64decode(ca).decode())
        tls.load_cert_chain("admin.pem")
        super().__init__(address, 6443, tls)

    def get(self, url, **options):
        return self.until([200], "GET", url, **options)

    def create(self, version, kind, namespace, name, **fields):
        """Returns the URL of the new object."""
        plural = dict(Ingress="ingresses", NetworkPolicy="networkpolicies").get(kind, kind.lower() + "s")
        url = ("/api/v1" if version == "v1" else f"/apis/{version}") + (f"/namespaces/{namespace}" if namespace else "") + f"/{plural}"
        self.until([201, 409], "POST", url, dict(apiVersion=version, kind=kind, metadata=dict(name=name), **fields))
        return f"{url}/{name}"


class Store(Client):
    """A client for the etcd API of the first server. Create it before that server's certificate is shortened."""

    def __init__(self):
        tls = ssl.create_default_context(cafile="server-1/pki/store-ca.crt")
        tls.load_cert_chain("server-1/tls/store.crt", "server-1/tls/store.key")
        super().__init__("192.0.2.11", 2379, tls)

    def fill_caches(self, number):
        """Writes long keys, and deletes older ones, which every member must read from its files.

        API objects alone would take many hours to fill the caches, and that growth would hide a leak.
        """
        def key(round_number, suffix=""):
            return base64.b64encode(f"{FILLER_PREFIX}/{round_number}/{suffix}".encode()).decode()

        puts = [dict(request_put=dict(key=key(number, str(n).ljust(FILLER_KEY_BYTES, "x")))) for n in range(FILLER_KEYS)]
        self.until([200], "POST", "/v3/kv/txn", dict(success=puts))
        old = number - FILLER_LIFETIME_ROUNDS
        self.until([200], "POST", "/v3/kv/deleterange", dict(key=key(old), range_end=key(old, "~")))


def pod(script, mounts=(), **fields):
    container = dict(name="main", image=IMAGE, command=["sh", "-c", script], volumeMounts=list(mounts))
    return dict(containers=[container], terminationGracePeriodSeconds=1, **fields)


def start_logger(server):
    """Starts a pod that fills a log file every 20 seconds."""
    server.create("v1", "Pod", "default", "logger", spec=pod('while sleep 5; do yes "$(printf %08000d 0)" | head -n 330; done'))


def run_round(server, number):
    name = f"round-{number:06}"
    namespace = server.create("v1", "Namespace", None, name)
    server.create("v1", "ResourceQuota", name, name, spec=dict(hard=dict(pods="9")))
    ballast = server.create("v1", "ConfigMap", name, "ballast", binaryData=dict(data=base64.b64encode(os.urandom(BALLAST_BYTES)).decode()))
    node = server.create("v1", "Node", None, name, spec=dict(unschedulable=True))
    definition = use_custom_resource(server, name)
    if number % 20 == 1:
        server.get("/openapi/v3")
    rbac = "rbac.authorization.k8s.io"
    server.create(f"{rbac}/v1", "RoleBinding", name, name, roleRef=dict(apiGroup=rbac, kind="ClusterRole", name="view"), subjects=[dict(kind="User", name=name)])
    server.get(ballast, user=name)
    (run_job if number % 2 else run_application)(server, name)
    for url in namespace, definition, node:
        server.until([200, 404], "DELETE", url)
    for url in namespace, definition, node:
        server.until([404], "GET", url)


def use_custom_resource(server, name):
    group, spec = f"{name}.example.com", {"type": "string", "x-kubernetes-validations": [dict(rule=f"self.matches('^{name}$')")]}
    version = dict(name="v1", served=True, storage=True, schema=dict(openAPIV3Schema=dict(type="object", properties=dict(spec=spec))))
    definition = server.create(
        "apiextensions.k8s.io/v1", "CustomResourceDefinition", None, f"boats.{group}",
        spec=dict(group=group, scope="Namespaced", names=dict(plural="boats", kind="Boat"), versions=[version]))
    server.get(server.create(f"{group}/v1", "Boat", name, name, spec=name))
    return definition


def run_job(server, name):
    """Writes to a local volume, and waits until the finished Job expires."""
    server.create("v1", "PersistentVolumeClaim", name, name, spec=dict(accessModes=["ReadWriteOnce"], resources=dict(requests=dict(storage="1Mi"))))
    spec = pod("date | tee /data/date", [dict(name="data", mountPath="/data")], restartPolicy="OnFailure",
               volumes=[dict(name="data", persistentVolumeClaim=dict(claimName=name))])
    server.until([404], "GET", server.create("batch/v1", "Job", name, name, spec=dict(ttlSecondsAfterFinished=1, template=dict(spec=spec))))


def run_application(server, name):
    labels, backend = dict(app=name), dict(service=dict(name=name, port=dict(number=8080)))
    server.create("v1", "Secret", name, name, stringData=labels)
    service = server.create("v1", "Service", name, name, spec=dict(selector=labels, ports=[dict(port=8080)]))
    server.create("networking.k8s.io/v1", "NetworkPolicy", name, name, spec=dict(podSelector={}, ingress=[dict(ports=[dict(port=8080)])]))
    server.create("networking.k8s.io/v1", "Ingress", name, name, spec=dict(rules=[dict(host=f"{name}.test", http=dict(paths=[dict(path="/", pathType="Prefix", backend=backend)]))]))
    spec = pod(f"nslookup {name}.{name}.svc.cluster.local; exec hello", [dict(name="secret", mountPath="/secret")],
               volumes=[dict(name="secret", secret=dict(secretName=name))])
    server.create("apps/v1", "Deployment", name, name, spec=dict(selector=dict(matchLabels=labels), template=dict(metadata=dict(labels=labels), spec=spec)))
    server.get(f"{service}:8080/proxy/", containing="Hello")
    pods = f"/api/v1/namespaces/{name}/pods"
    server.get(f"{pods}/{json.loads(server.get(pods))['items'][0]['metadata']['name']}/log")
