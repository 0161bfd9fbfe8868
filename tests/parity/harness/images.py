"""Builds test images and serves them as a registry."""
import functools, gzip, hashlib, http.server, io, json, platform, shlex, shutil, tarfile, threading
from pathlib import Path

ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
TYPES = dict(link=tarfile.SYMTYPE, hardlink=tarfile.LNKTYPE, fifo=tarfile.FIFOTYPE, char=tarfile.CHRTYPE)
MEDIA = dict(
    oci=["application/vnd.oci.image." + name for name in ("index.v1+json", "manifest.v1+json", "config.v1+json", "layer.v1.tar+gzip")],
    docker=["application/vnd.docker." + name for name in
            ("distribution.manifest.list.v2+json", "distribution.manifest.v2+json", "container.image.v1+json", "image.rootfs.diff.tar.gzip")],
)
BASE = [
    "bin/", "bin/busybox copy=busybox", "bin/sh link=busybox", "tmp/ mode=1777", "home/", "home/app/ owner=1000:1001", "etc/",
    "etc/passwd text=root:x:0:0::/root:/bin/sh|app:x:1000:1001::/home/app:/bin/sh|homeless:x:1002:1002:::|",
    "etc/group text=root:x:0:|wheel:x:10:root|app:x:1001:|extra:x:2000:app,homeless|",
]
served = {}


@functools.cache
def layer(entries):
    """Returns a tar archive and its compressed form. pods/shapes.yaml describes the entries."""
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for entry in entries:
            path, *words = shlex.split(entry)
            options = dict(word.partition("=")[::2] for word in words)
            member, data = tarfile.TarInfo(path), options.get("text", "").replace("|", "\n").encode()
            if "copy" in options:
                data = Path(shutil.which(options["copy"], path="/run:/usr/bin:/bin")).read_bytes()
            if path.endswith("/"):
                member.type = tarfile.DIRTYPE
            for name in options.keys() & TYPES:
                member.type, member.linkname, member.devmajor, member.devminor = TYPES[name], options[name], 1, 3
            if "xattr" in options:
                name, value = options["xattr"].split(":")
                member.pax_headers = {"SCHILY.xattr." + name: bytes.fromhex(value).decode()}
            member.mode = int(options.get("mode", "755" if member.isdir() or "copy" in options else "644"), 8)
            member.uid, member.gid = map(int, options.get("owner", "0:0").split(":"))
            member.size, member.mtime = len(data), int(options.get("mtime", 1000))
            archive.addfile(member, io.BytesIO(data))
    return output.getvalue(), gzip.compress(output.getvalue(), 1, mtime=0)


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def publish(media, content):
    data = content if isinstance(content, bytes) else json.dumps(content).encode()
    served[digest(data)] = media, data
    return dict(mediaType=media, digest=digest(data), size=len(data))


def build(name, config=None, layers=(), format=(), has_probe=True):
    """Publishes an image and returns its reference."""
    index_type, manifest_type, config_type, layer_type = MEDIA["docker" if "docker" in format else "oci"]
    layers = [*layers, *([f"layer-{number}"] for number in range(100 if "deep" in format else 0))]
    layers = [layer(tuple(entries)) for entries in [*[["probe copy=probe"]] * has_probe, *([] if "scratch" in format else [BASE]), *layers]]
    target = dict(os="linux", architecture="s390x" if "foreign" in format else ARCHITECTURE)
    config = dict(target, author=name, config={"Cmd": ["/probe"], **(config or {})}, rootfs=dict(type="layers", diff_ids=[digest(tar) for tar, _ in layers]))
    blobs = [publish(layer_type.removesuffix("+gzip"), tar) if "uncompressed" in format else publish(layer_type, packed) for tar, packed in layers]
    top = publish(manifest_type, dict(schemaVersion=2, mediaType=manifest_type, config=publish(config_type, config), layers=blobs))
    for _ in range(format.count("index")):
        attestation = dict(publish(manifest_type, {}), platform=dict(os="unknown", architecture="unknown"))
        top = publish(index_type, dict(schemaVersion=2, mediaType=index_type, manifests=[attestation, dict(top, platform=target)]))
    served[f"/v2/{name}/manifests/1"] = served[f"/v2/{name}/manifests/latest"] = served[top["digest"]]
    return f"localhost:5000/{name}" + ("" if "untagged" in format else ":1") + ("@" + top["digest"] if "digest" in format else "")


class Registry(http.server.BaseHTTPRequestHandler):
    def handle(self):
        # Clients try TLS first.
        if self.rfile.peek(1)[:1] == b"\x16":
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def do_HEAD(self):
        path = self.path.partition("?")[0]
        media, data = served.get(path) or served.get(path.rpartition("/")[2]) or ("text/plain", b"")
        self.send_response_only(200 if data or path == "/v2/" else 404)
        for header in ("Content-Type", media), ("Content-Length", len(data)), ("Docker-Content-Digest", digest(data)):
            self.send_header(*header)
        self.end_headers()
        return data

    def do_GET(self):
        self.wfile.write(self.do_HEAD())


def serve():
    threading.Thread(target=http.server.ThreadingHTTPServer(("127.0.0.1", 5000), Registry).serve_forever, daemon=True).start()
