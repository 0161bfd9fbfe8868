#!/usr/bin/python3 -B
"""Omits, nulls and changes each field of stored objects on Kontiki and on kube-apiserver, and fails on a difference that differences.yaml does not list.

Needs root and the binaries that ../README.md describes.
"""
import argparse, collections, itertools, json, re, shutil, sys, tempfile
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "harness"))

import client, edits
from listed import Listed, difference
from sides import launch

# The reference's port, then ours.
PORTS = 6443, 6002
TIMEOUT_S = 60
# The values that each server chooses for itself. Only their presence is compared.
GENERATED = re.compile(r"\.metadata\.(uid|resourceVersion|creationTimestamp)|.*(controller-uid|[tT]ime|timeAdded)")
# Likewise, the node ports and IPv6 addresses that no sample requests.
ALLOCATED = re.compile(r'3(?!00[12][01])\d{4}|"fd00:10:96::(?!20[12]")[\da-f:]*"')
# The fields that kinds have in common, and the objects in which they are edited.
COMMON = {
    r"\.(apiVersion|kind|metadata(\.(name|namespace|uid|creationTimestamp))?)": ("ConfigMap/metadata", "Namespace/a", "Service/plain"),
    r".*\.template\.(metadata|spec)\..*": ("Deployment/a", "Job/a"),
}
OPTIONS = "?fieldManager=test"


class Server:
    def __init__(self, port):
        self.connection = client.connect(TIMEOUT_S, port)

    def request(self, method, url, body=None, media_type="application/json"):
        self.connection.request(method, url, None if body is None else json.dumps(body, separators=(",", ":")), {"Content-Type": media_type})
        response = self.connection.getresponse()
        return response.status, json.load(response)

    def write(self, method, url, body, options=""):
        options += "&force=true" * (method == "apply")
        return self.request("PUT" if method == "put" else "PATCH", url + OPTIONS + options, body, edits.MEDIA_TYPES[method])

    def url(self, sample):
        version = ("/apis/" if "/" in sample["apiVersion"] else "/api/") + sample["apiVersion"]
        resource = next(each for each in self.request("GET", version)[1]["resources"] if each["kind"] == sample["kind"])
        return f"{version}{'/namespaces/default' * resource['namespaced']}/{resource['name']}/{sample['metadata']['name']}"

    def store(self, sample):
        """Returns the sample's URL and the stored object. Applying it all again makes the test the owner of the defaults too."""
        url, stored = self.url(sample), sample
        for _ in range(2):
            for subresource in ["", "/status"][:1 + ("status" in sample)]:
                code, answer = self.write("apply", url + subresource, stored)
                assert code < 300, answer
            stored = answer
            del stored["metadata"]["managedFields"]
            version = stored["metadata"].pop("resourceVersion")
        stored["metadata"]["resourceVersion"] = version
        return url, stored


def view(code, answer):
    """Flattens a response to the values that are compared."""
    if code >= 300:
        return {"code": str(code), **{f"cause {cause.get('field')}": "reported" for cause in answer.get("details", {}).get("causes", [])}}
    answer["metadata"].pop("managedFields", None)
    leaves = ((path, edits.get(answer, path)) for path in edits.paths(answer))
    fields = {name(path): json.dumps(value) for path, value in leaves if value not in (None, [], {}) and not isinstance(value, (dict, list))}
    return {"code": str(code), **{key: "GENERATED" if GENERATED.fullmatch(key) or ALLOCATED.fullmatch(value) else value for key, value in fields.items()}}


def name(path):
    return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in path)


def differences(reference, ours):
    # Kontiki may report more causes, because kube-apiserver often stops at the first group of errors.
    keys = ["code"] if reference["code"] != ours["code"] else sorted({*reference, *(key for key in ours if not key.startswith("cause "))})
    return [difference(key, reference.get(key), ours.get(key)) for key in keys if reference.get(key) != ours.get(key)]


def cases(servers, sample):
    """Yields the name of each case and its differences, and the error messages that help to explain them."""
    urls, objects = zip(*(server.store(sample) for server in servers))
    title = f"{sample['kind']}/{sample['metadata']['name']}"
    initial = differences(*(view(200, stored) for stored in objects))
    yield f"{title} create", initial, []
    shared = {path for path in edits.paths(objects[1]) if all(title in titles for fields, titles in COMMON.items() if re.fullmatch(fields, name(path)))}
    for path, edit, method in itertools.product(filter(shared.__contains__, edits.paths(objects[0])), ("omit", "null", "change"), edits.MEDIA_TYPES):
        bodies = [edits.body(method, stored, path, edit) for stored in objects]
        for subresource in ["", "/status"][:1 + ("status" in sample and path[0] in ("status", "metadata"))] if bodies[0] is not None else []:
            answers = [server.write(method, url + subresource, body, "&dryRun=All") for server, url, body in zip(servers, urls, bodies)]
            lines = [line for line in differences(*(view(*answer) for answer in answers)) if line not in initial]
            yield f"{title}{subresource} {method} {edit} {name(path)}", lines, [answer["message"] for code, answer in answers if code >= 300]


def compare(only):
    servers, listed, totals = [Server(port) for port in PORTS], Listed(HERE, "cases"), collections.Counter()
    for server in servers:
        server.request("POST", "/api/v1/namespaces/default/serviceaccounts", dict(metadata=dict(name="default")))
    samples = yaml.safe_load((HERE / "objects.yaml").read_text())["objects"]
    for sample in filter(lambda sample: re.search(only, f"{sample['kind']}/{sample['metadata']['name']}"), samples):
        for case, lines, messages in cases(servers, sample):
            entries = {line: listed.find(case, line) for line in lines}
            for entry in filter(None, entries.values()):
                entry["seen"].add(case)
            unlisted = [line for line, entry in entries.items() if not entry]
            totals["failures" if unlisted else "listed" if lines else "equal"] += 1
            if unlisted:
                print(f"FAIL {case}", *(f"    ! {line[:300]}" for line in unlisted), *(f"      {message!r:.300}" for message in messages), sep="\n", flush=True)
    unobserved = listed.report("cases")
    for line in [] if only else unobserved:
        totals["failures"] += 1
        print("FAIL", line)
    print(dict(totals))
    return totals and not totals["failures"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="?", default="", help="edit only the objects whose KIND/NAME matches this regular expression")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        sys.exit(not compare(options.only))
    directory = Path(tempfile.mkdtemp(prefix="parity-"))
    if launch("apiservers", directory, [*sys.argv, "--inside"]).wait():
        sys.exit(f"Differences read `reference => ours`. Logs are in {directory}.")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
