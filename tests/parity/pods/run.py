#!/usr/bin/python3 -B
"""Runs the pods of shapes.yaml on our node and on a kubelet with containerd and runc, and fails on a difference that differences.yaml does not list.

Needs root and the binaries that ../README.md describes.
"""
import argparse, collections, json, re, shutil, sys, tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "harness"))

from listed import Listed, difference
from pods import HERE, SHAPES
from sides import SIDES, launch

# Both sides use Kontiki's control plane, because the packaged kube-apiserver lacks some fields of the shapes.
LAYOUTS = dict(reference="kubelet", ours="agent")
# Signals 32 and 33 are ignored after glibc's `posix_spawn`, which the test runner uses. containerd and runc
# pass that on to containers. Our runtime must not.
GLIBC_SIGNALS = 0b11 << 31
# Values that differ between any two runs.
RANDOM = [(re.compile(pattern), name) for pattern, name in [
    (r"\w+://[0-9a-f]{32,64}", "ID"),
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME"),
    (r"\.\.\d{4}_[\d_.]+", "..TIME"),
    (r"10\.244\.\d+\.\d+", "POD_IP"),
    (r"kube-api-access-\w+", "kube-api-access"),
    (r"eyJ[\w.-]+", "TOKEN"),
    (r"-----BEGIN CERTIFICATE.*END CERTIFICATE-----", "CERTIFICATE"),
    (r"^(kubelet /containers/\w+)/\w+$", r"\1/ID"),
]]


def normalize(text):
    for pattern, name in RANDOM:
        text = pattern.sub(name, text)
    return text


def load(directory, name):
    """Returns the observations of a shape, or nothing if it has not run in its current form."""
    path, values = directory / f"{name}.json", collections.defaultdict(list)
    if path.exists() and (result := json.loads(path.read_text()))["shape"] == SHAPES[name]:
        for key, value in result["pairs"]:
            if directory.name == "reference" and key.endswith("process SigIgn"):
                value = f"{int(value, 16) & ~GLIBC_SIGNALS:016x}"
            values[normalize(key)].append(normalize(value))
    return {key: " | ".join(repeats) for key, repeats in values.items()}


def differences(reference, ours):
    # If the outcomes differ, so does much else. A pod that cannot start alternates between retry and
    # back-off.
    is_comparable = reference["outcome"] == ours["outcome"] in ("Running", "Succeeded", "Failed", "Pending")
    for key in sorted({*reference, *ours}) if is_comparable else ["outcome"]:
        if reference.get(key) != ours.get(key):
            yield difference(re.sub(r"^[a-z0-9]+: ", "", key), reference.get(key), ours.get(key))


def compare(directory, names):
    """Prints the differences, and returns whether all of them are listed."""
    listed = Listed(HERE, "shapes")
    failures, outcomes, values = collections.defaultdict(set), collections.Counter(), 0
    for name in names:
        reference, ours = (load(directory / side, name) for side in SIDES)
        if not reference or not ours or reference["outcome"] == "timeout":
            failures["no result"].add(name)
            continue
        outcomes[reference["outcome"]] += 1
        values += len(reference)
        for line in differences(reference, ours):
            entry = listed.find(name, line)
            (entry["seen"] if entry else failures[line]).add(name)
    unobserved = listed.report("shapes")
    if len(names) == len(SHAPES):
        failures.update({line: set() for line in unobserved})
    if len(names) == len(SHAPES) and outcomes["Running"] < len(names) * 2 / 3:
        failures["too few pods run on the reference"] = set()
    for line, shapes in failures.items():
        print(f"FAIL {' '.join(sorted(shapes)[:3])} ({len(shapes)}): {line[:600]}")
    print(f"{len(names)} shapes, {values} values, {len(failures)} failures; on the reference: {dict(outcomes.most_common())}")
    return not failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="?", default="", help="run the shapes whose names match this regular expression")
    parser.add_argument("--results", type=Path, help="keep observations and logs in this directory")
    parser.add_argument("--reuse", action="append", default=[], choices=SIDES, help="reuse this side's observations from --results")
    options = parser.parse_args()
    names = [name for name in SHAPES if re.search(options.only, name)] or sys.exit("no shape matches")
    directory = (options.results or Path(tempfile.mkdtemp(prefix="parity-"))).resolve()
    for side in SIDES:
        (directory / side).mkdir(parents=True, exist_ok=True)
        missing = [name for name in names if side not in options.reuse or not load(directory / side, name)]
        for name in missing:
            (directory / side / f"{name}.json").unlink(missing_ok=True)
        if missing:
            print(f"{side}: running {len(missing)} shapes, logs in {directory}", flush=True)
            if launch(LAYOUTS[side], directory / side, [HERE / "pods.py", directory / side, *missing]).wait():
                sys.exit(f"{side}: the run failed")
    if not compare(directory, names):
        sys.exit(f"Differences read `reference => ours`. All observations are in {directory}.")
    if not options.results:
        shutil.rmtree(directory)


if __name__ == "__main__":
    main()
