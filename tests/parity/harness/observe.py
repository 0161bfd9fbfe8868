"""Describes a pod as pairs of key and value. Containers are read through the node's /proc, so their images need no tools."""
import contextlib, os, re, stat, zlib
from pathlib import Path

PROCESS = "Umask Uid Gid Groups SigBlk SigIgn CapInh CapPrm CapEff CapBnd CapAmb NoNewPrivs Seccomp Cpus_allowed_list".split()
LIMITS = """cpu.shares cpu.cfs_quota_us cpu.cfs_period_us memory.limit_in_bytes pids.max devices.list
    cpu.weight cpu.max memory.max memory.high memory.min memory.swap.max memory.oom.group hugetlb.2MB.max""".split()


def flatten(key, value):
    if isinstance(value, list) and value and isinstance(value[0], dict):
        value = {item.get("mountPath") or item.get("name") or item.get("type") or index: item for index, item in enumerate(value)}
    if isinstance(value, dict):
        for name, item in value.items():
            yield from flatten(f"{key}.{name}", item)
    elif value is not None:
        yield key, str(value)


def files(key, root, path="/"):
    """Walks a tree, except for the kernel's file systems."""
    full = f"{root}{path}"
    with contextlib.suppress(FileNotFoundError):
        info = os.lstat(full)
        words = [stat.filemode(info.st_mode), f"{info.st_uid}:{info.st_gid}"]
        if stat.S_ISLNK(info.st_mode):
            words.append(os.readlink(full))
        elif stat.S_ISREG(info.st_mode):
            data = Path(full).read_bytes()
            words.append(repr(data)[1:] if len(data) < 4096 else f"crc={zlib.crc32(data)}")
            words += [f"links={info.st_nlink}"] * (info.st_nlink > 1) + [f"mtime={info.st_mtime:.0f}"] * (info.st_mtime < 1e9)
        elif info.st_rdev:
            words.append(f"{os.major(info.st_rdev)},{os.minor(info.st_rdev)}")
        words += [f"{name}={os.getxattr(full, name, follow_symlinks=False).hex()}" for name in sorted(os.listxattr(full, follow_symlinks=False))]
        yield f"{key} {path}", " ".join(words)
        if stat.S_ISDIR(info.st_mode) and not path.endswith(("/proc", "/sys")):
            for name in os.listdir(full):
                yield from files(key, root, os.path.join(path, name))


def first_process(container_id):
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(OSError):
            if container_id in Path(f"/proc/{pid}/cgroup").read_text():
                return Path(f"/proc/{pid}")


def visible_mount(path):
    with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as stack:
        stack.callback(os.close, file := os.open(path, os.O_PATH))
        return re.search(r"mnt_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{file}").read_text())[1]


def process(proc):
    for line in (proc / "status").read_text().splitlines():
        name, _, value = line.partition(":")
        if name in PROCESS:
            yield f"process {name}", " ".join(value.split())
    yield "process arguments", str((proc / "cmdline").read_text().split("\0")[:-1])
    yield "process oom_score_adj", (proc / "oom_score_adj").read_text().strip()
    for link in proc / "cwd", proc / "exe", *(proc / "fd").iterdir():
        yield f"process {link.relative_to(proc)}", re.sub(r":\[\d+]", "", os.readlink(link))
    for line in (proc / "limits").read_text().splitlines()[1:]:
        yield f"rlimit {line[:25].strip()}", " ".join(line[25:].split())
    for name in "cgroup", "ipc", "net", "pid", "user", "uts":
        yield f"namespace {name}", "host" if os.readlink(proc / "ns" / name) == os.readlink(f"/proc/1/ns/{name}") else "own"
    for entry in (proc / "environ").read_text().split("\0")[:-1]:
        yield "env " + entry.partition("=")[0], entry.partition("=")[2]
    for line in (proc / "mountinfo").read_text().splitlines():
        (number, _, _, _, point, options, *propagation), (kind, _, shared) = (half.split(" ") for half in line.split(" - "))
        if number == visible_mount(f"{proc}/root" + point.replace(r"\040", " ")):
            yield f"mount {point}", " ".join([kind, options, *(word.partition(":")[0] for word in propagation), *re.findall(r"size=\w+", shared)])
    for line in (proc / "cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        group = Path(f"/sys/fs/cgroup/{controller}{path}")
        for level, directory in ("container", group), ("pod", group.parent):
            for name in LIMITS:
                if (directory / name).exists():
                    yield f"cgroup {level} {name}", ", ".join(sorted((directory / name).read_text().splitlines()))
    yield from files("file", proc / "root")


def statuses(pod):
    return [status for kind in ("initContainer", "container", "ephemeralContainer") for status in pod["status"].get(kind + "Statuses", [])]


def log(pod, status):
    path = Path("/var/log/pods/{namespace}_{name}_{uid}".format(**pod["metadata"]), status["name"], f"{status['restartCount']}.log")
    for line in path.read_text(errors="replace").splitlines() if path.exists() else []:
        _, stream, text = line.split(" ", 2)
        yield text[2:].partition(": ")[::2] if text.startswith("F probe ") else (f"log {stream}", text)


def describe(pod):
    yield from flatten("status", pod["status"])
    for status in statuses(pod):
        # The kubelet may already have removed the logs of a deleted pod.
        pairs = [] if "deletionTimestamp" in pod["metadata"] else list(log(pod, status))
        if "running" in status["state"]:
            proc = first_process(status["containerID"].partition("://")[2])
            pairs += process(proc) if proc else [("process", "missing")]
        yield from ((f"{status['name']}: {key}", value) for key, value in pairs)
    # Inspect volumes only for running pods. In other phases, they are being set up or removed.
    if pod["status"]["phase"] == "Running":
        yield "pods directory", stat.filemode(os.stat("/var/lib/kubelet/pods").st_mode)
        yield from files("kubelet", "/var/lib/kubelet/pods/" + pod["metadata"]["uid"])
