"""Removes what differs between any two runs from the objects of a namespace."""
import collections, json, re

from listed import difference
from observe import flatten

# Messages are worded differently on purpose. The other fields count writes or are allocated by the API server.
IGNORED = {"message", "resourceVersion", "generation", "clusterIP", "clusterIPs"}
RANDOM = [(re.compile(pattern), name) for pattern, name in [
    (r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME"), (r'"LS0tLS1CRUdJT[^"]+|"-----BEGIN[^"]+', '"CERTIFICATE'), (r'"ZXlK[^"]+', '"TOKEN')]]
Entry = collections.namedtuple("Entry", "text created resource item")


def canonical(value, generation):
    if isinstance(value, list):
        return sorted((canonical(item, generation) for item in value), key=str)
    if not isinstance(value, dict):
        return value
    if "observedGeneration" in value:
        value["observedGeneration"] = "current" if value["observedGeneration"] == generation else "old"
    return {key: canonical(item, generation) for key, item in sorted(value.items()) if key not in IGNORED}


def simplify(resource, item):
    # The same pairs of address and port can be grouped into subsets in several ways.
    if resource == "endpoints":
        item["subsets"] = [{state: address, "port": port} for subset in item.get("subsets", []) for state in ("addresses", "notReadyAddresses")
                           for address in subset.get(state, []) for port in subset.get("ports", [None])]
    # Upstream keeps the numbers of the last successful reconcile, which depend on timing.
    if resource == "poddisruptionbudgets" and "SyncFailed" in str(item["status"]):
        item["status"] = dict(reason="SyncFailed", disruptionsAllowed=item["status"]["disruptionsAllowed"])
    return item


def view(cluster, namespace):
    """Returns an `Entry` for each object. Corresponding objects of the two clusters have the same key."""
    objects = cluster.namespaces[namespace].objects.copy()
    uids = {item["metadata"]["uid"] for item in objects.values()}
    addresses = {item["status"].get("podIP"): name for (resource, name), item in objects.items() if resource == "pods"}

    def rewrite(text):
        text = re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", lambda uid: "UID" if uid[0] in uids else "STALE_UID", text)
        text = re.sub(r"10\.244\.\d+\.\d+\b(?!/)", lambda address: f"IP({addresses.get(address[0], 'stale')})", text)
        for pattern in r"\b\w+-[\w-]+", r"\b[4-9bcdf]{5,10}\b":
            text = re.sub(pattern, lambda word: cluster.aliases.get(word[0], word[0]), text)
        for pattern, name in RANDOM:
            text = pattern.sub(name, text)
        return text.replace(namespace, "NS")

    groups = collections.defaultdict(list)
    for (resource, _), item in objects.items():
        value = canonical(simplify(resource, json.loads(rewrite(json.dumps(item)))), item["metadata"].get("generation"))
        groups[f"{resource}/{value['metadata']['name']}"].append(Entry(json.dumps(value), item["metadata"]["creationTimestamp"], resource, item))
    return {f"{key}#{index}" if index else key: entry for key in sorted(groups) for index, entry in enumerate(sorted(groups[key], key=order))}


def order(entry):
    """Orders objects with the same generated name. Listed differences must not affect the order."""
    return re.sub(r'"annotations": {.*?}, ', "", entry.text), entry.created


def differences(views):
    for key in sorted({*views[0], *views[1]}):
        reference, ours = entries = [view.get(key) for view in views]
        if not reference or not ours:
            yield difference(key, *(entry and "exists" for entry in entries))
        elif reference.text != ours.text:
            fields = [{name: value for name, value in flatten("", json.loads(entry.text)) if value != "[]"} for entry in entries]
            for name in sorted({name for name, _ in fields[0].items() ^ fields[1].items()}):
                yield difference(f"{key} {name}", *(side.get(name) for side in fields))
