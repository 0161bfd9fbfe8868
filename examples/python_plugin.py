#!/usr/bin/python3
"""A plugin in Python, over gRPC: it watches ConfigMaps, and annotates each with the number of its keys.

It starts a cluster for itself. On Debian it needs python3-grpcio, python3-protobuf and protobuf-compiler:

    examples/python_plugin.py target/quick/kontiki
"""

import base64
import json
import pathlib
import subprocess
import sys
import tempfile
import threading
import time

import grpc

# A real plugin would run protoc at build time.
with tempfile.TemporaryDirectory() as generated:
    protocols = pathlib.Path(__file__).resolve().parent.parent / "proto/kontiki"
    subprocess.run(["protoc", "-I", protocols, f"--python_out={generated}", "objects.proto"], check=True)
    sys.path.insert(0, generated)
    import objects_pb2 as pb

CONFIG_MAPS = pb.Resource(version="v1", resource="configmaps")
ANNOTATION = "example.com/keys"


# ANCHOR: plugin
def call(channel, method, request):
    """Calls Get, Create, Update, Patch or Delete, which all return an object as JSON."""
    stub = channel.unary_unary(f"/kontiki.objects.v1.Objects/{method}", type(request).SerializeToString, pb.Object.FromString)
    return json.loads(stub(request, timeout=30).body)


def run_plugin(channel):
    watch = channel.stream_stream("/kontiki.objects.v1.Objects/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString)
    start = pb.WatchStart(resource=CONFIG_MAPS, namespace="default", send_initial_events=True)
    for response in watch(iter([pb.WatchRequest(watch_id=1, start=start)])):
        for event in response.events:
            if event.type in (pb.WatchEvent.ADDED, pb.WatchEvent.MODIFIED):
                reconcile(channel, json.loads(event.object))
        if response.ended:
            raise RuntimeError(f"the watch ended: {response.status}")


def reconcile(channel, config_map):
    metadata, keys = config_map["metadata"], str(len(config_map.get("data", {})))
    if metadata.get("annotations", {}).get(ANNOTATION) != keys:
        patch = json.dumps({"metadata": {"annotations": {ANNOTATION: keys}}}).encode()
        target = dict(resource=CONFIG_MAPS, namespace=metadata["namespace"], name=metadata["name"])
        call(channel, "Patch", pb.PatchRequest(**target, type=pb.PatchRequest.MERGE, body=patch))
# ANCHOR_END: plugin


# ANCHOR: connect
def connect(kubeconfig, token=None):
    """Authenticates with the token, or else with the client certificate of the kubeconfig."""
    cluster, user = kubeconfig["clusters"][0]["cluster"], kubeconfig["users"][0]["user"]
    ca = base64.b64decode(cluster["certificate-authority-data"])
    if token:
        credentials = grpc.composite_channel_credentials(grpc.ssl_channel_credentials(ca), grpc.access_token_call_credentials(token))
    else:
        key, certificate = (base64.b64decode(user[f"client-{part}-data"]) for part in ("key", "certificate"))
        credentials = grpc.ssl_channel_credentials(ca, key, certificate)
    return grpc.secure_channel(cluster["server"].removeprefix("https://"), credentials, [("grpc.enable_http_proxy", 0)])
# ANCHOR_END: connect


def create(channel, resource, body, **target):
    request = pb.CreateRequest(resource=resource, namespace="default", body=json.dumps(body).encode(), **target)
    return call(channel, "Create", request)


def install(admin):
    """Gives the plugin a service account with only the permissions that it needs, and returns a token."""
    rbac, metadata = "rbac.authorization.k8s.io", {"name": "key-counter"}
    accounts = pb.Resource(version="v1", resource="serviceaccounts")
    create(admin, accounts, {"metadata": metadata})
    rules = [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list", "watch", "patch"]}]
    create(admin, pb.Resource(group=rbac, version="v1", resource="roles"), {"metadata": metadata, "rules": rules})
    binding = {"roleRef": {"apiGroup": rbac, "kind": "Role", **metadata}, "subjects": [{"kind": "ServiceAccount", **metadata}]}
    create(admin, pb.Resource(group=rbac, version="v1", resource="rolebindings"), {"metadata": metadata, **binding})
    return create(admin, accounts, {"spec": {}}, name="key-counter", subresource="token")["status"]["token"]


def run_until(stop, channel):
    """A watch can end, for example if its server stops. A new watch starts with all current objects."""
    while not stop.is_set():
        try:
            run_plugin(channel)
        except (grpc.RpcError, RuntimeError) as error:
            if not stop.wait(1):
                print(f"starting again after: {error}", file=sys.stderr)


def demonstrate(kubeconfig):
    admin, stop = connect(kubeconfig), threading.Event()
    with connect(kubeconfig, install(admin)) as channel:
        threading.Thread(target=run_until, args=[stop, channel]).start()
        try:
            check(admin)
        finally:
            stop.set()


def check(admin):
    create(admin, CONFIG_MAPS, {"metadata": {"name": "fruit"}, "data": {"apple": "red", "plum": "blue"}})
    get, deadline = pb.GetRequest(resource=CONFIG_MAPS, namespace="default", name="fruit"), time.monotonic() + 60
    while call(admin, "Get", get)["metadata"].get("annotations", {}).get(ANNOTATION) != "2":
        assert time.monotonic() < deadline, "the plugin did not annotate the ConfigMap"
        time.sleep(0.02)
    print("the plugin counted 2 keys")


def main(kontiki):
    # ANCHOR: ephemeral
    with subprocess.Popen([kontiki, "up", "--ephemeral"], stdout=subprocess.PIPE) as cluster:
        try:
            demonstrate(json.loads(cluster.stdout.readline()))
        finally:
            cluster.terminate()
    # ANCHOR_END: ephemeral


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "kontiki")
