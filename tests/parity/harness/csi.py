"""`csi.py NAME SECONDS` is a CSI node plugin whose volumes are tmpfs mounts. It takes SECONDS to unpublish one."""
import concurrent.futures, os, signal, subprocess, sys, time

import grpc
from google.protobuf import empty_pb2

NAME = sys.argv[1]
ENDPOINT, REGISTRATION = (f"/var/lib/kubelet/{directory}/{NAME}.sock" for directory in ("plugins", "plugins_registry"))


def encode(*strings):
    """Encodes a message whose fields are short strings, numbered from 1."""
    return b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in enumerate(strings, 1))


def string(request, number):
    message = empty_pb2.Empty.FromString(request)
    return next(field.data.decode() for field in message.UnknownFields() if field.field_number == number)


def respond(method, request):
    if method == "NodePublishVolume" and not os.path.ismount(target := string(request, 4)):
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "tmpfs", target], check=True)
    if method == "NodeUnpublishVolume" and os.path.ismount(target := string(request, 2)):
        time.sleep(float(sys.argv[2]))
        subprocess.run(["umount", target], check=True)
        os.rmdir(target)
    return dict(GetInfo=encode("CSIPlugin", NAME, ENDPOINT, "1.0.0"), NodeGetInfo=encode("node")).get(method, b"")


class Handler(grpc.GenericRpcHandler):
    def service(self, call):
        return grpc.unary_unary_rpc_method_handler(lambda request, _: respond(call.method.rpartition("/")[2], request))


server = grpc.server(concurrent.futures.ThreadPoolExecutor(8), [Handler()])
for path in ENDPOINT, REGISTRATION:
    server.add_insecure_port(f"unix://{path}")
server.start()
signal.signal(signal.SIGTERM, lambda *_: server.stop(0))
server.wait_for_termination()
