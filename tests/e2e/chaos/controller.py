"""A polling controller for the tests of `kontiki chaos`. It creates a Secret for each Database.

Usage: controller.py name|generateName [WEBHOOK_PORT CERTIFICATE_DIRECTORY]

With `generateName`, it creates a duplicate after a failure. It exits on every error, and relies on a restart.
"""

import base64, http.client, http.server, json, os, ssl, sys, threading, time

DATABASES = "/apis/example.com/v1/namespaces/default/databases"


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = b'[{"op": "add", "path": "/metadata/labels", "value": {"admitted": "yes"}}]'
        response = {"allowed": True, "patchType": "JSONPatch", "patch": base64.b64encode(patch).decode()}
        body = json.dumps({**review, "response": {"uid": review["request"]["uid"], **response}}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


def serve_webhook(port, directory):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
    server = http.server.HTTPServer(("127.0.0.1", int(port)), Webhook)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def connect(path):
    config = json.load(open(path))
    cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
    with open(f"{path}.pem", "wb") as identity:
        identity.writelines(map(base64.b64decode, user.values()))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
    tls.load_cert_chain(identity.name)
    return http.client.HTTPSConnection(cluster["server"].removeprefix("https://"), context=tls)


def call(method, path, body=None):
    connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
    response = connection.getresponse()
    result = json.load(response)
    if response.status >= 400 and response.status != 409:
        sys.exit(result["message"])
    return result


if sys.argv[2:]:
    serve_webhook(*sys.argv[2:])
connection = connect(os.environ["KUBECONFIG"])
while True:
    for database in call("GET", DATABASES)["items"]:
        name = database["metadata"]["name"]
        if "status" not in database:
            print(f"creating <{name}>", flush=True)
            call("POST", "/api/v1/namespaces/default/secrets", {"metadata": {sys.argv[1]: name}})
            call("PUT", f"{DATABASES}/{name}/status", {**database, "status": {"job": "none"}})
    time.sleep(0.3)
