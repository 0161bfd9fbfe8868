"""Runs the workload on the cluster of run.sh, and checks that resource usage levels off while maintenance recurs."""
import argparse, collections, contextlib, doctest, itertools, json, os, re, socket, sys, time
from pathlib import Path
from statistics import mean

import churn
from certificates import Certificate

ROUND_S = 6
# Fewer samples cannot tell a trend from noise.
SAMPLES_MIN = 16
# For each measure: the growth that counts as noise, and the minutes that a run needs to judge it. Events and
# certificate requests accumulate for the first hour.
MEASURES = {"memory MiB": (8, 120), "disk MiB": (16, 120), "files": (40, 4), "descriptors": (8, 4), "threads": (8, 4), "series": (250, 4)}
# The mean of a long run varies less than its extremes, so it reveals slower leaks.
MEAN_MEMORY_NOISE_MIB = 4
# Maintenance tasks, with the minutes within which each must recur on average, and its evidence: a store metric
# that advances, or files that disappear.
STORE_TASKS = {
    "compactions": (2, "etcd_debugging_mvcc_compact_revision"),
    "Raft log purges": (30, "kontiki_raft_log_purged_index"),
    "Event expiries": (70, "etcd_debugging_server_lease_expired_total"),
}
SERVER_TASKS = {"backups expired": (2, "backups/*.backup"), "audit logs rotated out": (4, "audit/*"), "store files merged": (60, "store/**/*.sst")}
NODE_TASKS = {
    "pod logs rotated out": (2, "agent/logs/pods/default_logger_*/*/*"),
    "retained logs expired": (2, "agent/kept-logs/*"),
    "volumes erased": (2, "agent/volumes/.trash/*"),
}


def growth(values):
    """Compares the last quarter of a run with the third. Usage is a sawtooth, and a leak lifts both of its ends.

    >>> growth(range(400)), growth([n % 70 for n in range(400)]), growth([min(n, 200) for n in range(400)])
    (100, 0, 0)
    >>> growth([n % 50 + n // 10 for n in range(400)]), growth([0] * 399 + [99])
    (10, 0)
    """
    before, after = last_quarters(values)
    return min(min(after) - min(before), max(after) - max(before))


def last_quarters(values):
    quarter = max(len(values) // 4, 1)
    return values[-2 * quarter:-quarter], values[-quarter:]


def family(pid):
    """Returns a process and its descendants, such as the DNS server, the shims and the containers."""
    children, found = collections.defaultdict(list), [Path("/proc", pid)]
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            children[re.search(r"PPid:\s*(\d+)", (process / "status").read_text())[1]].append(process)
    for process in found:
        found.extend(children[process.name])
    return found


class Machine:
    """The observations of one server or node. Its data directory has the same name."""

    def __init__(self, name, pid):
        self.name, self.pid, self.is_node = name, pid, name == "node"
        self.server = churn.Server("192.0.2.1" + ("1" if self.is_node else name[-1]))
        self.certificates = [Certificate(path) for path in Path(name).glob("pki/*.crt" if self.is_node else "tls/*.crt") if path.stem != "ca"]
        assert self.certificates, f"{name} has no certificates"
        self.file_tasks, self.store_tasks = (NODE_TASKS, {}) if self.is_node else (SERVER_TASKS, STORE_TASKS)
        self.clock_offsets_s = itertools.cycle(["3", "0"])
        self.samples, self.evidence, self.counts = [], {}, collections.Counter()

    def shorten_certificates(self):
        for certificate in self.certificates:
            certificate.shorten()
        if self.is_node:
            Path("node-clock").write_text(next(self.clock_offsets_s))

    def metrics(self):
        if self.is_node:
            base, pages = f"/api/v1/nodes/{socket.gethostname()}/proxy", ["", "/cadvisor", "/resource", "/probes"]
        else:
            base, pages = "", ["", "/etcd", "/scheduler", "/controller-manager", "/state"]
        return "".join(self.server.get(f"{base}/metrics{page}") for page in pages)

    def observe(self):
        assert Path(f"/proc/{self.pid}").exists(), f"{self.name} has exited"
        metrics = self.metrics()
        self.samples.append(self.usage() | dict(series=len(re.findall(r"\n\w", metrics))))
        for task, (_, metric) in self.store_tasks.items():
            value = re.search(rf"\n{metric} (\S+)", metrics)[1]
            self.counts[task] += value != self.evidence.get(task, value)
            self.evidence[task] = value
        for task, (_, pattern) in self.file_tasks.items():
            with contextlib.suppress(FileNotFoundError):
                files = set(Path(self.name).glob(pattern))
                self.counts[task] += len(self.evidence.get(task, files) - files)
                self.evidence[task] = files

    def usage(self):
        usage = dict.fromkeys(MEASURES, 0)
        for process in family(self.pid):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                usage["memory MiB"] += sum(map(int, re.findall(r"(?:RssAnon|VmSwap):\s*(\d+)", (process / "status").read_text()))) / 1024
                usage["descriptors"] += len(os.listdir(process / "fd"))
                usage["threads"] += len(os.listdir(process / "task"))
        for parent, directories, files in os.walk(self.name):
            # The disk reserves follow the free space of the host, and root file systems repeat the image.
            directories[:] = set(directories) - {"start-reserve", "rootfs"}
            for name in {*directories, *files} - {"disk-reserve"}:
                with contextlib.suppress(FileNotFoundError):
                    usage["disk MiB"] += os.lstat(f"{parent}/{name}").st_blocks / 2048
                    usage["files"] += 1
        return {measure: round(value) for measure, value in usage.items()}

    def verdicts(self, minutes):
        """Yields each check's name, details and result, which is `None` if the run is too short for it."""
        for measure, (noise, minutes_min) in MEASURES.items():
            values = [sample[measure] for sample in self.samples]
            quarters = (values[len(values) * n // 4:len(values) * (n + 1) // 4] for n in range(4))
            details = " ".join(f"{min(part)}-{max(part)}" for part in quarters if part) + f", growth {growth(values)}"
            is_judged = minutes >= minutes_min and len(values) >= SAMPLES_MIN
            yield measure, details, growth(values) <= noise if is_judged else None
            if measure == "memory MiB":
                before, after = map(mean, last_quarters(values))
                yield f"mean {measure}", f"{before:.1f} to {after:.1f}", after - before <= MEAN_MEMORY_NOISE_MIB if is_judged else None
        counts = [(task, self.counts[task], period) for task, (period, _) in (self.store_tasks | self.file_tasks).items()]
        for task, count, period in counts + [(f"{one.path.name} renewals", one.renewals, 2) for one in self.certificates]:
            yield task, count, count >= minutes // period if minutes >= period else None
        # The objects of the first round are long gone.
        stale = re.findall(r".*round-000000.*", self.metrics())
        yield "series of deleted objects", f"{len(stale)} {''.join(stale[:1])}", not stale


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=120)
    parser.add_argument("--samples", type=argparse.FileType("w", 1), default=os.devnull, help="write each sample as a line of JSON")
    parser.add_argument("directory")
    parser.add_argument("processes", nargs="+", metavar="NAME=PID")
    options = parser.parse_args()
    assert not doctest.testmod().failed
    os.chdir(options.directory)
    machines = [Machine(*process.split("=")) for process in sorted(options.processes)]
    servers = [machine.server for machine in machines if not machine.is_node]
    store = churn.Store()
    churn.start_logger(servers[0])
    start_s = time.monotonic()
    for number in itertools.count():
        now_s = time.monotonic()
        if now_s - start_s >= options.minutes * 60:
            break
        machines[number % len(machines)].shorten_certificates()
        churn.run_round(servers[number % len(servers)], number)
        store.fill_caches(number)
        time.sleep(max(now_s + ROUND_S - time.monotonic(), 0))
        # Sample after the same kind of round each time.
        for machine in machines if number % 2 else ():
            machine.observe()
            line = json.dumps(dict(seconds=round(now_s - start_s), name=machine.name) | machine.samples[-1])
            print(line, file=options.samples)
            if number % 50 == 1:
                print(line, flush=True)
    assert number >= 4, f"only {number} rounds finished"
    print(f"{number} rounds. Each measure shows its range in each quarter of the run.")
    results = []
    for machine in machines:
        for check, details, result in machine.verdicts(options.minutes):
            print(f"{'too short' if result is None else 'ok' if result else 'FAILED':10}{machine.name:10}{check:28}{details}")
            results.append(result)
    print(f"{results.count(True)} checks passed, {results.count(False)} failed, and {results.count(None)} need a longer run")
    sys.exit(False in results)


if __name__ == "__main__":
    main()
