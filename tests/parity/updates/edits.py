"""Enumerates the edits of an object, and encodes each as an update and as every kind of patch."""
import copy, re

OMITTED = object()
MEDIA_TYPES = {
    "put": "application/json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "json": "application/json-patch+json",
    "apply": "application/apply-patch+yaml",
}
# Another valid value for fields whose values are not arbitrary strings.
ALTERNATIVES = [
    ("Always", "Never"), ("IfNotPresent", "Always"), ("TCP", "UDP"), ("Cluster", "Local"), ("Retain", "Delete"), ("True", "False"),
    ("ClusterIP", "NodePort"), ("LoadBalancer", "ClusterIP"), ("NodePort", "ExternalName"), ("None", "ClientIP"), ("IPv4", "IPv6"),
    ("SingleStack", "PreferDualStack"), ("RequireDualStack", "SingleStack"), ("RollingUpdate", "OnDelete"), ("In", "NotIn"),
    ("Filesystem", "Block"), ("ReadWriteOnce", "ReadWriteMany"), ("NoSchedule", "NoExecute"), ("Fail", "Ignore"), ("Allow", "Forbid"),
    ("OrderedReady", "Parallel"), ("Indexed", "NonIndexed"), ("Pending", "Running"), ("Prefix", "Exact"), ("Ingress", "Egress"),
]


def paths(value, prefix=()):
    """Yields the path of each field and list item."""
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, child in children:
        yield *prefix, key
        yield from paths(child, (*prefix, key))


def get(value, path):
    for key in path:
        value = value[key]
    return value


def changed(value):
    if isinstance(value, (dict, list)):
        return type(value)()
    if isinstance(value, (bool, int)):
        return not value if isinstance(value, bool) else value + 1
    alternative = next((b if value == a else a for a, b in ALTERNATIVES if value in (a, b)), None)
    # Incrementing the last digit keeps addresses, quantities and times valid.
    return alternative or re.sub(r"\d(?=\D*$)|(?<=\D)$", lambda last: str((int(last[0]) + 1) % 10) if last[0] else "x", value or "x", count=1)


def edited(stored, path, value):
    result = copy.deepcopy(stored)
    if value is OMITTED:
        del get(result, path[:-1])[path[-1]]
    else:
        get(result, path[:-1])[path[-1]] = value
    return result


def body(method, stored, path, edit):
    """Returns the request that makes the edit "omit", "null" or "change", or nothing if the method cannot express it."""
    value = {"omit": OMITTED, "null": None}[edit] if edit != "change" else changed(get(stored, path))
    result = edited(stored, path, value)
    if method in ("put", "apply"):
        return result
    if method == "json":
        pointer = "".join("/" + str(key).replace("~", "~0").replace("/", "~1") for key in path)
        return [dict(op="remove", path=pointer) if value is OMITTED else dict(op="replace", path=pointer, value=value)]
    # A merge patch contains a whole list, or else only the field.
    fields = path[:next((at for at, key in enumerate(path) if isinstance(key, int)), None)]
    if value is OMITTED and fields == path:
        return None
    patch = get(result, fields)
    for key in reversed(fields):
        patch = {key: patch}
    return patch
