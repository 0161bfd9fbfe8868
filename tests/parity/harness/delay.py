"""`delay.py PORT RESOURCE SECONDS` is a proxy from the node to the API server that delays lists and watches of a resource.

The kubelet uses HTTP/1.1 through it. Kontiki's agent uses gRPC, and sends all its watch requests on one stream.
"""
import asyncio, contextlib, re, ssl, sys

import client

PORT, RESOURCE, DELAY_S = int(sys.argv[1]), sys.argv[2].encode(), float(sys.argv[3])
PREFACE_BYTES, DATA, END_STREAM = 24, 0, 1


async def copy(reader, writer, pattern=None):
    while data := await reader.read(1 << 16):
        if pattern and re.match(pattern, data):
            print("delayed", flush=True)
            await asyncio.sleep(DELAY_S)
        writer.write(data)


async def copy_grpc(reader, writer):
    def send(delay_s, stream, payload, flags=0):
        frame = len(payload).to_bytes(3, "big") + bytes([DATA, flags]) + stream + payload
        asyncio.get_running_loop().call_later(delay_s, writer.write, frame) if delay_s else writer.write(frame)

    writer.write(await reader.readexactly(PREFACE_BYTES))
    delayed_streams = set()
    while header := await reader.readexactly(9):
        payload, stream = await reader.readexactly(int.from_bytes(header[:3], "big")), header[5:]
        if header[3] != DATA:
            writer.write(header + payload)
            continue
        while payload:
            size = 5 + int.from_bytes(payload[1:5], "big")
            message, payload = payload[:size], payload[size:]
            # This is the third field of the message `Resource`.
            if is_delayed := bytes([0x1a, len(RESOURCE)]) + RESOURCE in message:
                print("delayed", flush=True)
                delayed_streams.add(stream)
            send(DELAY_S * is_delayed, stream, message)
        if header[4] & END_STREAM:
            send(DELAY_S * (stream in delayed_streams), stream, b"", END_STREAM)


async def serve(from_node, to_node):
    protocol = to_node.get_extra_info("ssl_object").selected_alpn_protocol() or "http/1.1"
    tls = client.tls("/run/node/client")
    tls.set_alpn_protocols([protocol])
    from_api, to_api = await asyncio.open_connection(*client.ADDRESS, ssl=tls)
    requests = copy_grpc(from_node, to_api) if protocol == "h2" else copy(from_node, to_api, rb"GET \S*/" + RESOURCE + rb"[? ]")
    with contextlib.closing(to_node), contextlib.closing(to_api):
        done, _ = await asyncio.wait(list(map(asyncio.create_task, [requests, copy(from_api, to_node)])), return_when=asyncio.FIRST_COMPLETED)
        # Either side may close its connection at any point.
        done.pop().exception()


async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("/run/node/server.crt", "/run/node/server.key")
    tls.set_alpn_protocols(["http/1.1", "h2"])
    await (await asyncio.start_server(serve, client.ADDRESS[0], PORT, ssl=tls)).serve_forever()


asyncio.run(main())
