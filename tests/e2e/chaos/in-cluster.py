"""A controller that works only in a pod. It copies the label from its webhook into each Database's status.

It accepts only the arguments, variables and files that install.yaml gives it, and listens on a fixed port.
"""

import base64, http.client, http.server, json, os, socket, ssl, sys, threading, time

ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
DATABASES = "/apis/example.com/v1/namespaces/default/databases"

assert sys.argv[1:] == ["--namespace=shop", "--last"], sys.argv
assert open(f"{ACCOUNT}/namespace").read() == "shop"
assert socket.gethostname() == os.environ["POD_NAME"]
assert not os.listdir("/var/log")


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = [{"op": "add", "path": "/metadata/labels", "value": {"job": open("/shop/job").read()}}]
        patch = base64.b64encode(json.dumps(patch).encode()).decode()
        response = {"uid": review["request"]["uid"], "allowed": True, "patchType": "JSONPatch", "patch": patch}
        body = json.dumps({**review, "response": response}).encode()
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)


def call(method, path, body=None):
    headers = {"Content-Type": "application/json", "Authorization": "Bearer " + open(f"{ACCOUNT}/token").read()}
    connection.request(method, path, body and json.dumps(body), headers)
    return json.load(connection.getresponse())


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/tmp/serving-certs/tls.crt", "/tmp/serving-certs/tls.key")
server = http.server.HTTPServer(("", 9443), Webhook)
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.load_verify_locations(f"{ACCOUNT}/ca.crt")
address = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
connection = http.client.HTTPSConnection(*address, context=tls)
assert call("GET", "/api/v1/secrets")["code"] == 403
while True:
    for database in call("GET", DATABASES)["items"]:
        if "status" not in database:
            metadata = database["metadata"]
            call("PUT", f"{DATABASES}/{metadata['name']}/status", {**database, "status": metadata["labels"]})
    time.sleep(0.3)
