#!/usr/bin/python3 -B
"""Applies seeded sequences of changes to our controllers and to kube-controller-manager, and fails on a difference that differences.yaml does not list.

Needs root and the binaries that ../README.md describes.
"""
import argparse, collections, itertools, re, sys, time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "harness"))

import normalize
from cluster import DEADLINE_S, Cluster, IdleClock, path
from listed import Listed, difference
from pair import beside_pair, parse_options, save
from steps import HERE, Sequence, scenario

SEEDS = range(200)
SEEDS_AT_ONCE = 100
# Idle time after which equal clusters have settled. Upstream batches changes to Jobs and EndpointSlices for a second.
QUIET_S = 1.1
# Idle time after which a difference counts. It covers short back-offs and the volume binder's period.
PATIENCE_S = 7


class Comparison:
    """Seeds are generators that yield while they wait, so that one thread interleaves them."""

    def __init__(self, options):
        self.options, self.clock, self.listed = options, IdleClock(), Listed(HERE, "steps")
        self.clusters, self.totals = [Cluster(port) for port in (6001, 6002)], collections.Counter()

    def run(self, seeds):
        self.wait_for_controllers()
        waiting, running = map(self.seed, seeds), []
        while running := running + list(itertools.islice(waiting, SEEDS_AT_ONCE - len(running))):
            running = [seed for seed in running if next(seed, "done") != "done"]
            self.clock.tick()
        unobserved = self.listed.report("seeds")
        for line in unobserved if seeds == list(SEEDS) else []:
            self.totals["failures"] += 1
            print("FAIL", line)
        print(f"{len(seeds)} seeds: {dict(self.totals)}")
        return not self.totals["failures"]

    def wait_for_controllers(self):
        """Waits for the garbage collectors, which start last."""
        node = dict(name="node", labels={"topology.kubernetes.io/zone": "a"})
        garbage = dict(name="garbage", ownerReferences=[dict(apiVersion="v1", kind="Node", name="missing", uid="missing")])
        deadline_s = time.monotonic() + DEADLINE_S
        for cluster in self.clusters:
            assert not any(cluster.request("POST", path("nodes"), dict(metadata=metadata)) for metadata in (node, garbage))
            while not cluster.request("PATCH", path("nodes", name="garbage"), {}):
                assert time.monotonic() < deadline_s, "the controllers did not start"
                time.sleep(0.5)

    def seed(self, seed):
        # Controllers race with each other and break ties by UID, so even two references can disagree.
        for attempt in range(1, self.options.attempts + 1):
            steps, lines = yield from self.attempt(seed)
            if not lines:
                print(f"ok {seed} ({scenario(seed)}, {len(steps)} steps)", flush=True)
                return
            if attempt < self.options.attempts:
                self.totals["repeats"] += 1
                print(f"repeating seed {seed} ({scenario(seed)}) after step {len(steps)}, {steps[-1][:100]}: {lines[0][:200]}", flush=True)
        self.totals["failures"] += 1
        steps = [f"  {number:2}. {step}" for number, step in enumerate(steps, 1)]
        print(f"FAIL {scenario(seed)}; to repeat: {sys.argv[0]} {seed}", *steps, *(f"    ! {line[:300]}" for line in lines), sep="\n", flush=True)

    def attempt(self, seed):
        """Returns the steps up to the first unlisted differences, and those differences."""
        sequence, steps = Sequence(seed, self.clusters), []
        for step in sequence.steps():
            steps.append(step)
            self.totals.update(steps=1, rejected=int("[rejected" in step))
            for quiet_s in QUIET_S, 2 * QUIET_S, PATIENCE_S:
                lines = yield from self.compare(sequence, quiet_s)
                state = " ".join([*(" ".join(step.split()[:4]) for step in steps), *(item.text for item in sequence.views[0].values())])
                entries = {line: self.listed.find(f"{scenario(seed)}: {step}", line, state) for line in lines}
                if all(entry and not entry.get("diverges") for entry in entries.values()):
                    break
                # Upstream notices some changes only when it next reconciles the owner. Ours gets no such help.
                if quiet_s == QUIET_S:
                    self.clusters[0].resync(sequence.namespace)
            if not all(entries.values()):
                save(seed, sequence.views)
                return steps, [line for line in lines if not entries[line]]
            for entry in entries.values():
                entry["seen"].add(seed)
            if any(entry.get("diverges") for entry in entries.values()):
                self.totals["ended early"] += 1
                break
        return steps, []

    def compare(self, sequence, quiet_s):
        namespaces = [cluster.namespaces[sequence.namespace] for cluster in self.clusters]
        start_s = time.monotonic()
        while self.clock.idle_s(max(start_s, *(namespace.changed_s for namespace in namespaces))) < quiet_s:
            if time.monotonic() > start_s + DEADLINE_S:
                sys.exit(f"the controllers did not settle in {sequence.namespace}")
            yield
        sequence.views = [normalize.view(cluster, sequence.namespace) for cluster in self.clusters]
        created = [str(namespace.pods_created) for namespace in namespaces]
        return [difference("pods created", *created)] * (created[0] != created[1]) + list(normalize.differences(sequence.views))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, default=SEEDS, help=f"default: 0 to {SEEDS[-1]}")
    parser.add_argument("--only", default="", help="run the seeds whose scenarios match this regular expression")
    parser.add_argument("--attempts", type=int, default=4, help="a seed fails if this many attempts all differ")
    options = parse_options(parser)
    seeds = [seed for seed in options.seeds if re.search(options.only, scenario(seed))] or sys.exit("no seed matches")
    beside_pair("controllers", options, lambda: Comparison(options).run(seeds))


if __name__ == "__main__":
    main()
