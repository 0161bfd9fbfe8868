#!/usr/bin/env python3
"""Turns the results of `run.py --bugs` into the recordings that the verdict's unit tests judge.

Usage: record.py REPORT_DIRECTORY [LABEL]

Each bug contributes its failing run, and its twin a replay of the same plan. LABEL, such as `starved`, becomes
part of the file names.
"""

import concurrent.futures, gzip, pathlib, sys

import run

RECORDINGS = run.CORPUS.parents[3] / "control-plane/chaos/recordings"


def record(name):
    plan = report / f"{name}-bug/plan.json"
    _, line = run.search(name, "twin", report / "replays", [f"--replay={plan}"])
    print(line, flush=True)
    for variant, source in (("bug", plan.parent), ("fixed", report / f"replays/{name}-twin")):
        content = gzip.compress((source / "recordings.json").read_bytes(), mtime=0)
        (RECORDINGS / ".".join([name, variant, *label, "json.gz"])).write_bytes(content)


if len(sys.argv) not in (2, 3):
    sys.exit(__doc__)
report, label = pathlib.Path(sys.argv[1]).resolve(), sys.argv[2:]
with concurrent.futures.ThreadPoolExecutor(4) as pool:
    list(pool.map(record, [name for name in run.NAMES if (report / f"{name}-bug/plan.json").exists()]))
