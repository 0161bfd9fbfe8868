#!/usr/bin/python3 -B
"""Applies scripts.yaml to our controllers and to kube-controller-manager, and fails on a difference that differences.yaml does not list.

Needs root and the binaries that ../../README.md describes.
"""
import argparse, json, re, sys, time
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parent), str(HERE.parents[1] / "harness")]

import credentials, metrics, normalize
from cluster import SCRIPTED, Cluster, path
from listed import Listed
from pair import beside_pair, parse_options, save

SCRIPTS = yaml.safe_load((HERE / "scripts.yaml").read_text())["scripts"]
WATCHED = {"namespaces", "nodes", "pods", "configmaps", "secrets", "serviceaccounts", "services", "replicasets", "storageclasses",
           "persistentvolumes", "persistentvolumeclaims", *SCRIPTED} - {"leases"}
SHARED_NAMESPACES = "kube-system", "kube-public"
# Time without changes after which equal clusters have settled.
QUIET_S = 3
# Time after which a step fails. The slowest one waits up to 80 s for the pod garbage collector.
PATIENCE_S = 120
HEARTBEAT_S = 5


def timestamp(offset_s=0, fraction=""):
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime(time.time() + offset_s))


class Side(Cluster):
    def record(self, resource, change, item, namespace=None):
        if resource == "volumeattachments":
            namespace = item["spec"]["nodeName"].split("-")[0]
            self.aliases[item["metadata"]["name"]] = item["spec"]["source"]["persistentVolumeName"] + "@" + item["spec"]["nodeName"]
        elif resource == "events":
            if change == "DELETED":
                return
            subject = item["involvedObject"]
            namespace = subject.get("namespace") or subject["name"].split("-")[0]
            item = dict(metadata=dict(name=f"{subject['name']}.{item['reason']}", uid="", creationTimestamp=""), type=item["type"], kind=subject["kind"])
        super().record(resource, change, credentials.readable(resource, item), namespace)

    def heartbeat(self):
        nodes = [item["metadata"] for namespace in self.namespaces.copy().values() for (resource, _), item in namespace.objects.copy().items() if resource == "nodes"]
        for name in (node["name"] for node in nodes if "silent" not in node.get("labels", {})):
            lease = dict(metadata=dict(name=name), spec=dict(holderIdentity=name, renewTime=timestamp(fraction=".000000")))
            if self.request("PATCH", path("leases", "kube-node-lease", name), lease):
                self.request("POST", path("leases", "kube-node-lease"), lease)


class Script:
    def __init__(self, name, namespace, clusters, listed):
        self.name, self.namespace, self.clusters, self.listed = name, namespace, clusters, listed
        self.views, self.named, self.has_passed = [{}, {}], set(), False

    def run(self):
        """Yields while it waits, so that one thread interleaves the scripts."""
        setup = {"namespaces/NS": {}, "serviceaccounts/default": {}, "expect": {}}
        for number, step in enumerate([setup, *SCRIPTS[self.name]]):
            changes = dict(step)
            expected = changes.pop("expect")
            self.named |= {*changes, *expected}
            problems = [rejection for key, change in changes.items() for rejection in self.apply(key, change)]
            if problems := problems or (yield from self.settle(f"{self.name}: {number}", expected)):
                save(self.name, self.views)
                print(f"FAIL {self.name}, step {number}", *(f"    ! {line[:300]}" for line in problems), sep="\n", flush=True)
                return
        self.has_passed = True
        print(f"ok {self.name} ({number} steps)", flush=True)

    def apply(self, key, change):
        """Yields the rejections."""
        resource, name, *subresource = key.split("/")
        text = re.sub(r"\bNS\b", self.namespace, json.dumps(change))
        text = re.sub(r"NOW\((.*?)\)", lambda offset: timestamp(int(offset[1])), text)
        text = re.sub(r"REQUEST\((.*?)\)", lambda names: credentials.signing_request(*names[1].split()), text)
        # Both sides get the reference's name, so a VolumeAttachment with another hash is not found.
        entry = self.views[0].get(f"{resource}/{name}")
        metadata = entry.item["metadata"] if entry else dict(change.get("metadata", {}), name=name.replace("NS", self.namespace))
        namespace = metadata.get("namespace", self.namespace)
        url = "/".join([path(resource, namespace, metadata["name"]), *subresource])
        for cluster in self.clusters:
            uids = {"/".join(key): item["metadata"]["uid"] for key, item in cluster.namespaces[self.namespace].objects.copy().items()}
            body = json.loads(re.sub(r"UID\((.*?)\)", lambda key: uids[key[1]], text))
            if body in ("delete", "kill"):
                requests = [("DELETE", url, dict(gracePeriodSeconds=0) if body == "kill" else {})]
            elif entry or subresource:
                requests = [("PATCH", url, body)]
            else:
                body.setdefault("metadata", {})["name"] = metadata["name"]
                requests = [("POST", path(resource, namespace) + "?fieldValidation=Strict", body)]
                requests += [("PATCH", url + "/status", dict(status=body["status"]))] if resource in ("pods", "replicasets") and "status" in body else []
            yield from (f"{key} is rejected: {status['message']}" for request in requests if (status := cluster.request(*request)))

    def settle(self, step, expected):
        """Waits until the reference is as expected and both sides agree. Returns the problems that remain at the deadline."""
        start_s, seen_s, problems = time.monotonic(), None, ["the objects keep changing"]
        while time.monotonic() < start_s + PATIENCE_S:
            yield
            changed_s = max(start_s, *(cluster.namespaces[name].changed_s for cluster in self.clusters for name in (self.namespace, *SHARED_NAMESPACES)))
            if changed_s == seen_s or time.monotonic() < changed_s + QUIET_S:
                continue
            seen_s, self.views = changed_s, [self.view(cluster) for cluster in self.clusters]
            entries = {line: self.listed.find(step, line) for line in normalize.differences(self.views)}
            problems = [line for line, entry in entries.items() if not entry]
            for key, pattern in expected.items():
                if not re.search(pattern, self.views[0][key].text if key in self.views[0] else "absent"):
                    problems.append(f"the reference's {key} does not match {pattern}")
            if not problems:
                for entry in entries.values():
                    entry["seen"].add(self.name)
                break
        return problems

    def view(self, cluster):
        """Events, which also report transient states, and objects in shared namespaces count only if the script names them."""
        shared = {key: entry for name in SHARED_NAMESPACES for key, entry in normalize.view(cluster, name).items() if key in self.named}
        return shared | {key: entry for key, entry in normalize.view(cluster, self.namespace).items() if entry.resource != "events" or key in self.named}


def compare(names):
    clusters, listed = [Side(port, WATCHED) for port in (6001, 6002)], Listed(HERE, "steps")
    metrics.serve(clusters, timestamp)
    scripts = [Script(name, f"ns{index}x", clusters, listed) for index, name in enumerate(names)]
    running, heartbeat_s = [script.run() for script in scripts], 0
    while running := [script for script in running if next(script, "done") != "done"]:
        time.sleep(0.25)
        if time.monotonic() > heartbeat_s + HEARTBEAT_S:
            heartbeat_s = time.monotonic()
            for cluster in clusters:
                cluster.heartbeat()
    unobserved = listed.report("scripts") * (names == list(SCRIPTS))
    for line in unobserved:
        print("FAIL", line)
    return not unobserved and all(script.has_passed for script in scripts)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="run the scripts whose names match this regular expression")
    options = parse_options(parser)
    selected = [name for name in SCRIPTS if re.search(options.pattern, name)] or sys.exit("no script matches")
    beside_pair("scripted", options, lambda: compare(selected))
