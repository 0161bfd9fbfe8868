"""Tests common Python client operations against the cluster in KUBECONFIG."""

import sys
import time

from kubernetes import client, config, dynamic, utils, watch
from kubernetes.client.exceptions import ApiException
from kubernetes.stream import stream

NAMESPACE = "python"
IMAGE = "docker.io/library/kontiki-hello:1"
GADGETS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "gadgets.python.example.com"},
    "spec": {
        "group": "python.example.com",
        "scope": "Namespaced",
        "names": {"plural": "gadgets", "singular": "gadget", "kind": "Gadget"},
        "versions": [{
            "name": "v1",
            "served": True,
            "storage": True,
            "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {
                "type": "object",
                "properties": {
                    "spec": {"type": "object", "properties": {"size": {"type": "integer", "minimum": 1}}},
                    "status": {"type": "object", "properties": {"phase": {"type": "string"}}},
                },
            }},
        }],
    },
}


def wait_until(what, check):
    """Returns the first truthy value, or times out after two minutes."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        found = check()
        if found:
            return found
        time.sleep(0.1)
    sys.exit(f"{what}: not in time")


def refused(status, call, *arguments, **named):
    """Asserts that the call fails with this status, and returns the message."""
    try:
        call(*arguments, **named)
    except ApiException as error:
        assert error.status == status, f"{error.status} and not {status}: {error.body}"
        return str(error.body)
    sys.exit(f"{call.__name__}{arguments} was accepted")


def objects_and_their_conflicts(core):
    core.create_namespace({"metadata": {"name": NAMESPACE}})
    made = core.create_namespaced_config_map(NAMESPACE, {"metadata": {"name": "settings"}, "data": {"a": "1"}})
    refused(409, core.create_namespaced_config_map, NAMESPACE, {"metadata": {"name": "settings"}})
    core.patch_namespaced_config_map("settings", NAMESPACE, {"data": {"b": "2", "a": None}})
    assert core.read_namespaced_config_map("settings", NAMESPACE).data == {"b": "2"}
    made.data = {"a": "stale"}
    assert "the object has been modified" in refused(409, core.replace_namespaced_config_map, "settings", NAMESPACE, made)
    refused(404, core.read_namespaced_config_map, "nothing", NAMESPACE)
    for number in range(25):
        core.create_namespaced_config_map(NAMESPACE, {"metadata": {"name": f"page-{number:02}", "labels": {"page": "yes"}}})
    names, token = [], None
    while token != "":
        page = core.list_namespaced_config_map(NAMESPACE, label_selector="page=yes", limit=10, _continue=token)
        names += [item.metadata.name for item in page.items]
        token = page.metadata._continue or ""
    assert names == [f"page-{number:02}" for number in range(25)], names


def a_watch_goes_on_where_a_list_ended(core):
    seen_until = core.list_namespaced_secret(NAMESPACE).metadata.resource_version
    secret = {"metadata": {"name": "watched"}, "stringData": {"key": "value"}}
    core.create_namespaced_secret(NAMESPACE, secret)
    core.patch_namespaced_secret("watched", NAMESPACE, {"metadata": {"labels": {"x": "y"}}})
    core.delete_namespaced_secret("watched", NAMESPACE)
    seen = []
    events = watch.Watch().stream(core.list_namespaced_secret, NAMESPACE, resource_version=seen_until, timeout_seconds=60)
    for event in events:
        seen.append(event["type"])
        if event["type"] == "DELETED":
            break
    assert seen == ["ADDED", "MODIFIED", "DELETED"], seen


def a_deployment_runs_and_is_entered(core, apps):
    labels = {"app": "web"}
    container = {"name": "web", "image": IMAGE, "readinessProbe": {"httpGet": {"path": "/", "port": 8080}}}
    spec = {
        "replicas": 2,
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
    }
    utils.create_from_dict(
        client.ApiClient(), {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}, namespace=NAMESPACE
    )
    ready = lambda: apps.read_namespaced_deployment_status("web", NAMESPACE).status.ready_replicas == 2
    wait_until("both pods are ready", ready)
    pod = core.list_namespaced_pod(NAMESPACE, label_selector="app=web").items[0].metadata.name
    command = ["sh", "-c", "echo out; echo err >&2; read line; echo got $line; exit 3"]
    session = stream(
        core.connect_get_namespaced_pod_exec, pod, NAMESPACE, command=command,
        stdin=True, stdout=True, stderr=True, tty=False, _preload_content=False,
    )
    session.write_stdin("hello\n")
    session.run_forever(timeout=60)
    assert (session.read_stdout(), session.read_stderr(), session.returncode) == ("out\ngot hello\n", "err\n", 3)
    assert "listening" in core.read_namespaced_pod_log(pod, NAMESPACE, tail_lines=5)
    apps.patch_namespaced_deployment_scale("web", NAMESPACE, {"spec": {"replicas": 1}})
    wait_until("one pod is left", lambda: len(core.list_namespaced_pod(NAMESPACE, label_selector="app=web").items) == 1)


def kinds_made_a_moment_ago(extensions):
    extensions.create_custom_resource_definition(GADGETS)

    def established():
        conditions = extensions.read_custom_resource_definition_status("gadgets.python.example.com").status.conditions
        return any(c.type == "Established" and c.status == "True" for c in conditions or [])

    wait_until("the kind is there", established)
    gadgets = dynamic.DynamicClient(client.ApiClient()).resources.get(api_version="python.example.com/v1", kind="Gadget")
    body = {"apiVersion": "python.example.com/v1", "kind": "Gadget", "metadata": {"name": "one"}, "spec": {"size": 1}}
    gadgets.server_side_apply(body=body, name="one", namespace=NAMESPACE, field_manager="tour")
    custom = client.CustomObjectsApi()
    where = ("python.example.com", "v1", NAMESPACE, "gadgets")
    said = refused(422, custom.create_namespaced_custom_object, *where, {**body, "metadata": {"name": "two"}, "spec": {"size": 0}})
    assert "spec.size in body should be greater than or equal to 1" in said, said
    custom.patch_namespaced_custom_object_status(*where, "one", {"status": {"phase": "Done"}})
    assert gadgets.get(name="one", namespace=NAMESPACE).status.phase == "Done"
    extensions.delete_custom_resource_definition("gadgets.python.example.com")


def main():
    config.load_kube_config()
    core, apps = client.CoreV1Api(), client.AppsV1Api()
    objects_and_their_conflicts(core)
    a_watch_goes_on_where_a_list_ended(core)
    a_deployment_runs_and_is_entered(core, apps)
    kinds_made_a_moment_ago(client.ApiextensionsV1Api())
    core.delete_namespace(NAMESPACE)
    print("done")


main()
