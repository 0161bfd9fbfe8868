"""Serves the three metrics APIs to both clusters.

A pod's annotation `usage` is the value of all of its metrics, in each container. The name of any other metric is its value.
"""
import http.server, json, ssl, threading

from cluster import path

VERSIONS = {"metrics.k8s.io": "v1beta1", "custom.metrics.k8s.io": "v1beta2", "external.metrics.k8s.io": "v1beta1"}


def samples(cluster, now, group, namespace, *rest):
    """Returns the kind and the items of a list."""
    pods = [(item, item["metadata"].get("annotations", {}).get("usage")) for key, item in cluster.namespaces[namespace].objects.copy().items() if key[0] == "pods"]
    if group == "metrics.k8s.io":
        containers = lambda pod, usage: [dict(name=one["name"], usage=dict(cpu=usage, memory=usage)) for one in pod["spec"]["containers"]]
        return "PodMetricsList", [dict(metadata=pod["metadata"], timestamp=now, window="30s", containers=containers(pod, usage)) for pod, usage in pods if usage]
    if group == "external.metrics.k8s.io":
        return "ExternalMetricValueList", [dict(metricName=rest[0], timestamp=now, value=rest[0])] if rest[0].isdigit() else []
    values = [(pod["metadata"]["name"], usage) for pod, usage in pods if usage] if rest[0] == "pods" else [rest[1:]]
    return "MetricValueList", [dict(describedObject=dict(name=name), metric=dict(name=rest[-1]), timestamp=now, value=value) for name, value in values]


def serve(clusters, timestamp):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            match self.path.split("?")[0].split("/")[1:]:
                case "apis", group, version, "namespaces", *rest:
                    kind, items = samples(self.server.cluster, timestamp(), group, *rest)
                    body = dict(kind=kind, apiVersion=f"{group}/{version}", items=items)
                case "apis", group, version:
                    body = dict(kind="APIResourceList", apiVersion="v1", groupVersion=f"{group}/{version}", resources=[dict(name="pods", namespaced=True, kind="Metric", verbs=["get"])])
                case _:
                    return self.send_error(404)
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", len(text := json.dumps(body).encode()))
            self.end_headers()
            self.wfile.write(text)

        def log_message(self, *_):
            pass

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("/run/admin.crt", "/run/admin.key")
    for cluster in clusters:
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        server.cluster, server.socket = cluster, tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        service = dict(metadata=dict(name="metrics"), spec=dict(type="ExternalName", externalName="localhost"))
        assert not cluster.request("POST", path("services", "default"), service)
        for group, version in VERSIONS.items():
            spec = dict(group=group, version=version, service=dict(namespace="default", name="metrics", port=server.server_port),
                        insecureSkipTLSVerify=True, groupPriorityMinimum=100, versionPriority=100)
            cluster.request("DELETE", path("apiservices", name=f"{version}.{group}"), {})
            assert not cluster.request("POST", path("apiservices"), dict(metadata=dict(name=f"{version}.{group}"), spec=spec))
