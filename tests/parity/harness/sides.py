"""Starts side.sh, enters its namespaces and stops it. Run as a program, this is the command that keeps a side up."""
import contextlib, os, select, signal, subprocess, sys, time
from pathlib import Path

import images

HERE = Path(__file__).resolve().parent
SIDES = "reference", "ours"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or HERE.parents[2] / "target").resolve()
# The commands of the image for cases. /proc/uptime is the same clock in all containers and on the host.
COMMANDS = dict(
    mark='read now _ </proc/uptime; echo "$now $SUBJECT $*" >>/out/timeline',
    idle="trap exit TERM; sleep 9999 & wait",
)


def environment(logs):
    paths = dict(KONTIKI=TARGET / "quick/kontiki", KONTIKI_PEERS=TARGET / "peers/usr/bin", KONTIKI_REFERENCE=None)
    paths = {name: os.environ.get(name) or default for name, default in paths.items()}
    return dict(os.environ, LOGS=str(logs), **{name: os.path.abspath(path) for name, path in paths.items() if path})


def launch(layout, logs, command, is_detached=False, **options):
    """Starts a Python program alongside a new cluster. Unless it is detached, it stops when this process exits."""
    logs.mkdir(parents=True, exist_ok=True)
    prefix = [] if is_detached else ["setpriv", "--pdeathsig", "TERM"]
    # In its own session, side.sh can clean up even if this whole process group is killed.
    return subprocess.Popen([*prefix, HERE / "side.sh", layout, sys.executable, "-B", *command], env=environment(logs), start_new_session=True, **options)


class Side:
    """A cluster that stays up. Its directory has its logs and identifies its processes."""

    def __init__(self, directory, name):
        self.name, self.directory = name, directory / name

    def start(self, is_detached):
        self.directory.mkdir(parents=True, exist_ok=True)
        with open(self.directory / "side.log", "w") as log:
            self.process = launch(self.name, self.directory, [__file__], is_detached, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        (self.directory / "pid").write_text(str(self.process.pid))

    def wait_until_ready(self):
        while not (self.directory / "ready").exists():
            if self.process.poll() is not None:
                sys.exit(f"{self.name}: {(self.directory / 'side.log').read_text()}")
            time.sleep(0.1)

    def pid(self):
        """Returns the PID of side.sh if it is running. PIDs are reused, so its environment must match."""
        with contextlib.suppress(OSError):
            pid = int((self.directory / "pid").read_text())
            if f"LOGS={self.directory}" in Path(f"/proc/{pid}/environ").read_text().split("\0"):
                return pid

    def is_up(self):
        return self.pid() and (self.directory / "ready").exists()

    def stop(self):
        """Returns when side.sh has removed the side's processes and cgroups."""
        if pid := self.pid():
            handle = os.pidfd_open(pid)
            signal.pidfd_send_signal(handle, signal.SIGTERM)
            select.select([handle], [], [])

    def enter(self, command, **variables):
        """Returns the arguments of `subprocess.run` for a command in the side's namespaces."""
        # side.sh runs `unshare`, whose child is PID 1. Its environment has the binaries that the side was started with.
        pid = self.pid()
        for _ in range(2):
            pid = subprocess.check_output(["pgrep", "--parent", str(pid)], text=True).strip()
        inherited = dict(entry.split("=", 1) for entry in Path(f"/proc/{pid}/environ").read_text().split("\0") if entry)
        inherited = {name: value for name, value in inherited.items() if not name.lower().endswith("_proxy")}
        prefix = ["nsenter", "--target", pid, "--all", f"--wdns={os.getcwd()}"]
        return dict(args=[*prefix, *command], env=dict(inherited, HOME="/run", SIDE=self.name, **variables))


if __name__ == "__main__":
    scripts = [f"bin/{name} mode=755 'text=#!/bin/sh|{script}'" for name, script in COMMANDS.items()]
    applets = [f"bin/{name} link=busybox" for name in subprocess.check_output(["busybox", "--list"], text=True).split() if name not in ("busybox", "sh")]
    images.build("default", config=dict(Cmd=["/bin/idle"]), layers=[scripts + applets], has_probe=False)
    images.serve()
    Path(os.environ["LOGS"], "ready").touch()
    signal.pause()
