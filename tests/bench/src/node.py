"""The workload of `bench node`. Runs under side.sh, and writes one value for each row to $LOGS/results.json.

Its argument is a JSON object with the sizes. CPU time is that of the whole cgroup, minus this script and its clients.
"""
import contextlib, gzip, io, json, os, resource, subprocess, sys, tarfile, time, types, urllib.request
from pathlib import Path

import images

SIZES = types.SimpleNamespace(**json.loads(sys.argv[1]))
DIRECTORY = Path(os.environ["LOGS"])
MB = 1_000_000
LAYERS = 4
TIMEOUT_S = 300
# Keeps the end of one step, such as the teardown of sandboxes, out of the next row.
SETTLE_S = 2
SERVE = "echo ok >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"
LINE = "a log line of about a hundred bytes, as a web server writes one for every request that it has served"
results = {}


def shell(command, text=None):
    return subprocess.run(command, shell=True, check=True, input=text, text=True, stdout=subprocess.PIPE, timeout=TIMEOUT_S).stdout


def cpu_seconds():
    unified = Path("/sys/fs/cgroup/cpu.stat")
    if unified.exists():
        total = int(unified.read_text().split()[1]) / 1e6
    else:
        total = int(next(Path("/sys/fs/cgroup").glob("*/cpuacct.usage")).read_text()) / 1e9
    return total - sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))


@contextlib.contextmanager
def measure(row, units):
    """Records the milliseconds of CPU time per unit of work."""
    start, before = time.monotonic(), cpu_seconds()
    yield
    results[row] = (cpu_seconds() - before) * 1000 / units
    print(f"{row}: {results[row]:.2f} in {time.monotonic() - start:.1f} s", flush=True)


def megabytes(*fields):
    """Sums fields of smaps_rollup over the processes of the server and the node, without the pods' own."""
    total, names = 0, ("kontiki", Path(os.environ["KONTIKI"]).name, "kubelet", "containerd")
    for process in Path("/proc").glob("[0-9]*"):
        # Probes exit at any time.
        with contextlib.suppress(OSError):
            if any(name in (process / "exe").readlink().name for name in names):
                total += sum(int(line.split()[1]) for line in (process / "smaps_rollup").read_text().splitlines() if line.startswith(fields))
    return total * 1024 / MB


def publish(name, blobs):
    """Publishes busybox with these layers on top. Returns the reference and the unpacked size."""
    _, manifest, config, layer = images.MEDIA["oci"]
    blobs = [images.layer(tuple(images.BASE))[1], *blobs]
    archives = [gzip.decompress(blob) for blob in blobs]
    rootfs = dict(type="layers", diff_ids=[images.digest(archive) for archive in archives])
    # containerd also runs the image as the sandbox.
    settings = dict(os="linux", architecture=images.ARCHITECTURE, config={"Cmd": ["/bin/busybox", "sleep", "9999"]}, rootfs=rootfs)
    layers = [images.publish(layer, blob) for blob in blobs]
    top = images.publish(manifest, dict(schemaVersion=2, mediaType=manifest, config=images.publish(config, settings), layers=layers))
    images.served[f"/v2/{name}/manifests/1"] = images.served[top["digest"]]
    return f"localhost:5000/{name}:1", sum(map(len, archives))


def real_layers():
    """Yields layers of this machine's programs and libraries. They are built once, for all rounds and both sides."""
    size = SIZES.image_mb * MB // LAYERS
    files = (path for top in ("/usr/bin", "/usr/lib") for path in Path(top).rglob("*") if path.is_file() and not path.is_symlink())
    for number in range(LAYERS):
        blob, output = DIRECTORY / f"layer-{number}", io.BytesIO()
        if not blob.exists():
            with tarfile.open(fileobj=output, mode="w") as archive:
                while output.tell() < size and (path := next(files, None)):
                    if path.stat().st_size < size // 4:
                        archive.add(path, f"data{path}")
            blob.write_bytes(gzip.compress(output.getvalue(), 1))
        yield blob.read_bytes()


def spec(image, script, restart="Always", **container):
    return dict(terminationGracePeriodSeconds=1, restartPolicy=restart, containers=[dict(name="main", image=image, command=["/bin/sh", "-c", script], **container)])


def create(version, kind, name, body, until):
    shell("kubectl create --validate=false -f -", json.dumps(dict(apiVersion=version, kind=kind, metadata=dict(name=name), spec=body)))
    shell(f"kubectl wait --timeout {TIMEOUT_S}s --for '{until}' {kind}/{name}")


def streams(_):
    size = SIZES.stream_mb * MB
    shell(f"kubectl exec first -- busybox truncate -s {size} /tmp/file")
    with measure("exec-out", SIZES.stream_mb):
        assert int(shell("kubectl exec first -- busybox cat /tmp/file | wc -c")) == size
    # busybox's wc would cost more than the transfer. The shell keeps both outputs open, or containerd would close stdin.
    with measure("exec-in", SIZES.stream_mb):
        counts = shell(f"head -c {size} /dev/zero | kubectl exec -i first -- sh -c 'dd bs={MB} iflag=fullblock of=/dev/null 2>&1; true'")
        assert f"{SIZES.stream_mb}+0 records in" in counts, counts
    with measure("port-forward", SIZES.stream_mb), subprocess.Popen(["kubectl", "port-forward", "first", "18080:8080"], stdout=subprocess.PIPE) as forward:
        try:
            forward.stdout.readline()
            with urllib.request.urlopen("http://127.0.0.1:18080/file", timeout=TIMEOUT_S) as response:
                assert sum(map(len, iter(lambda: response.read(MB), b""))) == size
        finally:
            forward.terminate()


def execs(_):
    with measure("exec", SIZES.execs):
        for _ in range(SIZES.execs):
            shell("kubectl exec first -- busybox true")


def pull(_):
    image, size = publish("large", real_layers())
    with measure("pull", size / MB):
        create("v1", "Pod", "large", spec(image, "sleep 9999"), "condition=Ready")


def logs(_):
    with measure("logs", SIZES.log_lines / 1000):
        shell(f"kubectl exec first -- sh -c '(yes {LINE} | head -n {SIZES.log_lines}; echo end) >/proc/1/fd/1'")
        # A rotation can hide the last line.
        shell("until kubectl logs --tail 1 first | grep -qx end; do kubectl exec first -- sh -c 'echo end >/proc/1/fd/1'; done")


def job(image):
    body = dict(completions=SIZES.job_pods, parallelism=4, template=dict(spec=spec(image, "true", "Never")))
    with measure("job", SIZES.job_pods):
        create("batch/v1", "Job", "job", body, "condition=Complete")


def pods(image):
    probes = dict(readinessProbe=dict(httpGet=dict(port=8080)), livenessProbe=dict(exec=dict(command=["/bin/busybox", "true"]), timeoutSeconds=10))
    template = dict(metadata=dict(labels=dict(app="web")), spec=spec(image, SERVE, **probes))
    body = dict(replicas=SIZES.pods, selector=dict(matchLabels=dict(app="web")), template=template)
    time.sleep(SETTLE_S)
    with measure("start", SIZES.pods):
        create("apps/v1", "Deployment", "web", body, f"jsonpath={{.status.readyReplicas}}={SIZES.pods}")
    time.sleep(SETTLE_S)
    with measure("probes", SIZES.probe_seconds):
        time.sleep(SIZES.probe_seconds)
    results.update(anonymous=megabytes("Pss_Anon:", "Pss_Shmem:"), file=megabytes("Pss_File:"))
    with measure("delete", SIZES.pods):
        shell("kubectl delete --cascade=foreground deployment/web")


def main():
    image, _ = publish("default", [])
    images.serve()
    shell("until kubectl get nodes 2>&1 | grep -qw Ready; do sleep 0.5; done")
    create("v1", "Pod", "first", spec(image, SERVE), "condition=Ready")
    for step in execs, streams, pull, logs, job, pods:
        if step.__name__ in SIZES.only:
            step(image)
    (DIRECTORY / "results.json").write_text(json.dumps(results))


main()
