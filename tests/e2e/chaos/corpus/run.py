#!/usr/bin/env python3
"""Runs `kontiki chaos` on each bug of the corpus and on its fixed twin.

The binary is $KONTIKI, or `kontiki` in $PATH. Arguments after `--` are passed to `kontiki chaos`.

The run fails if a twin fails, if a bug passes, or if fewer than 18 bugs are found. A selection of bugs may miss
as many as the whole corpus, but must find one.
"""

import argparse, collections, concurrent.futures, os, pathlib, re, shutil, subprocess, sys, time

CORPUS = pathlib.Path(__file__).resolve().parent
NAMES = sorted({path.stem for path in CORPUS.glob("*.py")} - {"framework", "record", "run"})
FOUND_MIN = 18
PASSED, FAILED = 0, 1
RESULTS = {PASSED: "passed", FAILED: "failed", 2: "inconclusive", 3: "unfinished"}
# Without the site packages, the interpreter starts faster.
PYTHON = [sys.executable, "-S"]
# The loop ends when the runner does, even after SIGKILL.
BUSY = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"


def main():
    options, flags = parse_arguments()
    searches = [(name, variant) for variant in options.variants for name in options.names or NAMES]
    for _ in range(options.busy):
        subprocess.Popen([*PYTHON, "-c", BUSY, str(os.getpid())])
    started, statuses = time.monotonic(), {}
    pool = concurrent.futures.ThreadPoolExecutor(options.searches)
    try:
        futures = {pool.submit(search, *key, options.out, flags): key for key in searches}
        for future in concurrent.futures.as_completed(futures):
            statuses[futures[future]], line = future.result()
            print(line, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    for variant in options.variants:
        counts = collections.Counter(statuses[key] for key in searches if key[1] == variant)
        results = (f"{counts[status]} {RESULTS.get(status, f'with status {status}')}" for status in sorted(counts))
        print(f"{variant}s: {', '.join(results)}")
    print(f"{len(searches)} searches in {time.monotonic() - started:.0f} s; the logs are in {options.out}")
    sys.exit("\n".join(violations(statuses)) or 0)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"default: {', '.join(NAMES)}")
    only = parser.add_mutually_exclusive_group()
    for variant in ("bug", "twin"):
        only.add_argument(f"--{variant}s", dest="variants", action="store_const", const=[variant], help="only these")
    parser.add_argument("--busy", type=int, default=0, metavar="N", help="run N busy processes beside the searches")
    parser.add_argument("--searches", type=int, default=1, metavar="N", help="number of concurrent searches")
    parser.add_argument("--out", type=pathlib.Path, default="corpus-report", metavar="DIR", help="for logs and reports")
    parser.set_defaults(variants=["bug", "twin"])
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options = parser.parse_intermixed_args(sys.argv[1:end])
    if unknown := set(options.names) - set(NAMES):
        parser.error(f"not in the corpus: {', '.join(sorted(unknown))}")
    return options, sys.argv[end + 1 :]


def search(name, variant, out, flags):
    """Runs one search, and returns its exit status and a line that describes it."""
    program = [*PYTHON, CORPUS / f"{name}.py"]
    report, steps, log = (out.resolve() / f"{name}-{variant}{suffix}" for suffix in ("", ".steps", ".log"))
    shutil.rmtree(steps, ignore_errors=True)
    declared = subprocess.check_output([*program, "--write-steps", steps], text=True).split()
    command = [os.environ.get("KONTIKI", "kontiki"), "chaos", "--apply", CORPUS / "crd.yaml", "--workload", steps]
    command += ["--out", report, *declared, *flags, "--", *program, *(["--fixed"] if variant == "twin" else [])]
    started = time.monotonic()
    with log.open("w") as file:
        status = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file).returncode
    lines = list(filter(None, log.read_text(errors="replace").splitlines())) or ["no output"]
    summary = next((line for line in reversed(lines) if re.match(r"\d+ passed", line)), lines[-1])
    failures = [line for line in lines if re.match(r'"[^"]+" failed|kontiki: ', line) and line != summary]
    heading = f"{name:18} {variant:4} status {status} {time.monotonic() - started:4.0f} s"
    return status, " | ".join([heading, summary, *failures[:1]])


def violations(statuses):
    for (name, variant), status in sorted(statuses.items()):
        if (variant, status) in (("bug", PASSED), ("twin", FAILED)) or status not in RESULTS:
            yield f"{name}: the {variant} {RESULTS.get(status, f'ended with status {status}')}"
    bugs = [status for (_, variant), status in statuses.items() if variant == "bug"]
    required = max(1, len(bugs) - (len(NAMES) - FOUND_MIN))
    if bugs and bugs.count(FAILED) < required:
        yield f"found {bugs.count(FAILED)} of {len(bugs)} bugs, but at least {required} are required"


if __name__ == "__main__":
    main()
