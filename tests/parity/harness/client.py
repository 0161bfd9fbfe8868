"""Connects to the API server of the side that this process runs in."""
import http.client, ssl

ADDRESS = "192.0.2.1", 6443


def tls(identity):
    context = ssl.create_default_context(cafile="/var/lib/cluster/pki/ca.crt")
    context.load_cert_chain(f"{identity}.crt", f"{identity}.key")
    return context


def connect(timeout_s, port=ADDRESS[1]):
    return http.client.HTTPSConnection(ADDRESS[0], port, context=tls("/run/admin"), timeout=timeout_s)
