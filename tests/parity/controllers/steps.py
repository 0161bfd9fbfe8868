"""Generates the steps of a seed, and applies each one to both clusters."""
import copy, dataclasses, functools, itertools, json, random, re
from pathlib import Path

import yaml

import kubelet
from cluster import RESOURCES, path

HERE = Path(__file__).resolve().parent
ACTIONS_PER_SEED = 14
NAMESPACES = (f"ns{index}x" for index in itertools.count())
AUTOMATIC = "serviceaccounts/default", "configmaps/kube-root-ca.crt"


@dataclasses.dataclass
class Choice:
    values: list
    is_editable: bool


for tag in "!any", "!once":
    yaml.SafeLoader.add_constructor(tag, lambda loader, node: Choice(loader.construct_sequence(node, deep=True), node.tag == "!any"))
SCENARIOS = yaml.safe_load((HERE / "scenarios.yaml").read_text())["scenarios"]


def scenario(seed):
    return list(SCENARIOS)[seed % len(SCENARIOS)]


def editable(value, keys=()):
    if isinstance(value, Choice) and value.is_editable:
        yield keys, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from editable(item, (*keys, key))


def export(item):
    """Removes the fields that a backup tool does not restore."""
    metadata = {key: value for key, value in item["metadata"].items() if key in ("name", "generateName", "labels", "annotations", "finalizers")}
    omitted = re.compile(r"status|uid|resourceVersion|clusterIPs?|.*controller-uid|pv.kubernetes.io/b.*|kubernetes.io/service-account.uid|ca.crt")
    # Upstream cannot remove the last aggregated rule if another field manager has written it.
    item = dict(item, rules=None) if "aggregationRule" in item else item
    return json.loads(json.dumps(dict(item, metadata=metadata)), object_pairs_hook=lambda pairs: {key: value for key, value in pairs if not omitted.fullmatch(key) or value in ("None", ["None"])})


class Sequence:
    """Each action yields a description of every step. The caller waits for the controllers, and then sets `views`."""

    def __init__(self, seed, clusters):
        self.random, self.clusters, self.manifests = random.Random(seed), clusters, SCENARIOS[scenario(seed)]
        self.namespace, self.views = None, None

    def steps(self):
        yield self.new_namespace()
        for key, manifest in self.manifests.items():
            if manifest and self.random.random() < manifest.get("chance", 1):
                yield from self.create(key)
        weights = {self.edit: 10, self.create: 4, self.delete: 3, self.relabel: 2, self.disown: 1, self.recreate: 2, self.disturb: 4}
        actions = self.random.choices(list(weights), weights.values(), k=ACTIONS_PER_SEED)
        if self.random.random() < 0.4:
            actions[self.random.randrange(len(actions))] = self.restore
        for action in actions:
            if self.random.random() < 0.6:
                yield from self.run_pods()
            yield from action()
        for _ in range(3):
            yield from self.run_pods()

    def create(self, key=None):
        if key := key or self.pick(key for key, manifest in self.manifests.items() if manifest and key not in self.views[0]):
            resource, name = key.split("/")
            item = self.roll(self.manifests[key])
            item.pop("chance", None)
            item.setdefault("metadata", {})["name"] = name
            rejection = self.post(resource, item)
            assert "Invalid" not in rejection and "BadRequest" not in rejection, rejection
            yield f"create {key} {json.dumps(item)}{rejection}"
            if "status" in item and not self.has_jobs():
                yield self.set(key, ("status",), item["status"])

    def edit(self):
        if field := self.pick((key, *field) for key in self.views[0] for field in editable(self.manifests.get(key))):
            key, keys, choice = field
            if keys[0] == "status" and self.has_jobs():
                return
            current = functools.reduce(lambda value, key: (value or {}).get(key), keys, self.views[0][key].item)
            yield self.set(key, keys, self.roll(self.pick(value for value in choice.values if value != current)))

    def relabel(self):
        if key := self.target(lambda item: "app" in item["metadata"].get("labels", {})):
            yield self.set(key, ("metadata", "labels", "app"), "other" if self.views[0][key].item["metadata"]["labels"]["app"] == "web" else "web")

    def disown(self):
        if key := self.target(lambda item: item["metadata"].get("ownerReferences")):
            yield self.set(key, ("metadata", "ownerReferences"), None)

    def delete(self, key=None):
        if key := key or self.target():
            entry, policy = self.views[0][key], self.pick(["Background", "Background", "Foreground", "Orphan", "Orphan"])
            if entry.resource == "pods" and "job-name" in entry.item["metadata"].get("labels", {}) and entry.item["status"]["phase"] in ("Pending", "Running"):
                # Otherwise, the Job's back-off would start now, and expire during a later step.
                yield f"stop the container of {key}" + self.each(key, functools.partial(kubelet.report, phase="Running", exit_code=137))
            yield f"delete {key} ({policy})" + self.each(key, lambda cluster, item: cluster.request("DELETE", self.url(key, item), dict(propagationPolicy=policy)))
            # This stands in for the pod garbage collector.
            if entry.resource == "nodes":
                keys = [key for key, pod in self.views[0].items() if pod.item.get("spec", {}).get("nodeName") == entry.item["metadata"]["name"]]
                yield f"terminate {' '.join(keys)}" + "".join(self.each(key, kubelet.terminate) for key in keys)

    def recreate(self):
        if key := self.pick(key for key in self.manifests if key in self.views[0]):
            entry = self.views[0][key]
            yield from self.delete(key)
            yield from self.run_pods()
            if key not in self.views[0]:
                yield f"create {key} from its export" + self.post(entry.resource, export(entry.item))

    def restore(self):
        """Restores the reference's objects into a new namespace of both clusters, as in a migration."""
        old, entries = self.namespace, [entry for key, entry in self.views[0].items() if key not in AUTOMATIC and "deletionTimestamp" not in entry.item["metadata"]]
        self.clusters[1].aliases.update(self.clusters[0].aliases.copy())
        yield self.new_namespace()
        for resource in list(RESOURCES)[1:]:
            items = [json.loads(json.dumps(export(entry.item)).replace(old, "NS")) for entry in entries if entry.resource == resource]
            # Controllers order objects by age, in whole seconds. Each step takes longer than that.
            for item in items:
                yield f"restore {resource}/{item['metadata']['name']}" + self.post(resource, item)

    def disturb(self):
        if key := self.target(lambda item: item.get("status", {}).get("phase") == "Running"):
            status = self.pick([dict(phase="Running", ready=False), *[dict(phase="Succeeded", exit_code=0)] * 2, dict(phase="Failed", exit_code=self.pick([1, 42]))])
            yield f"report {status} for {key}" + self.each(key, functools.partial(kubelet.report, **status))

    def run_pods(self):
        for is_due, act in (kubelet.is_terminating, kubelet.terminate), (kubelet.is_pending, kubelet.start):
            if keys := [key for key, entry in self.views[0].items() if entry.resource == "pods" and is_due(entry.item)]:
                yield f"{act.__name__} {' '.join(keys)}" + "".join(self.each(key, act) for key in keys)

    def new_namespace(self):
        self.namespace = next(NAMESPACES)
        return f"use the new namespace {self.namespace}" + self.post("namespaces", dict(metadata=dict(name="NS")))

    def has_jobs(self):
        """Rewinding the status of a CronJob that has Jobs would repeat a run."""
        return any(entry.resource == "jobs" for entry in self.views[0].values())

    def pick(self, values):
        return self.random.choice(list(values) or [None])

    def target(self, condition=lambda item: True):
        keys = (key for key, entry in self.views[0].items() if condition(entry.item) and key in self.views[1])
        return self.pick(key for key in keys if key in self.manifests or key not in (*AUTOMATIC, "namespaces/NS"))

    def roll(self, value):
        if isinstance(value, Choice):
            return self.roll(self.pick(value.values))
        if isinstance(value, dict):
            return {key: rolled for key, item in value.items() if (rolled := self.roll(item)) is not None}
        return [self.roll(item) for item in value] if isinstance(value, list) else value

    def resolve(self, cluster, value):
        """Replaces the placeholders of scenarios.yaml."""
        uids = {"/".join(key): item["metadata"]["uid"] for key, item in cluster.namespaces[self.namespace].objects.copy().items()}
        text = re.sub(r"\bNS\b", self.namespace, json.dumps(value))
        return json.loads(re.sub(r"UID\((.*?)\)", lambda key: uids.get(key[1], f"missing-{self.namespace}-{key[1]}"), text))

    def url(self, key, item):
        return path(key.split("/")[0], self.namespace, item["metadata"]["name"])

    def post(self, resource, item):
        url = path(resource, self.namespace) + "?fieldValidation=Strict"
        return rejections(cluster.request("POST", url, self.resolve(cluster, item)) for cluster in self.clusters)

    def set(self, key, keys, value):
        def update(cluster, item):
            item = copy.deepcopy(item)
            functools.reduce(lambda parent, key: parent.setdefault(key, {}), keys[:-1], item)[keys[-1]] = self.resolve(cluster, value)
            return cluster.request("PUT", self.url(key, item) + "/status" * (keys[0] == "status"), self.roll(item))
        return f"set {'.'.join(keys)} of {key} to {json.dumps(value)}" + self.each(key, update)

    def each(self, key, act):
        return rejections(act(cluster, view[key].item) for cluster, view in zip(self.clusters, self.views) if key in view)


def rejections(statuses):
    return "".join({f" [rejected, {status.get('reason')}: {status['message']}]" for status in statuses if status})
