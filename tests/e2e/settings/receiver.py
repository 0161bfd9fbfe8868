"""Stands in for webhooks, log receivers and S3 (HTTPS, port 9443) and for a proxy (port 3128). Prints each request as one line."""
import http.server, json, ssl, threading


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        print(self.requestline, self.headers.items(), body[:200], flush=True)
        response = {"errors": False, "items": []}
        if self.path.startswith("/token"):
            response = json.loads(body)
            response["status"] = {"authenticated": response["spec"]["token"] == "remote", "user": {"username": "webhook-user"}}
        response = json.dumps(response).encode()
        self.send_response_only(200 if self.command == "POST" and not self.path.startswith("/bucket") else 403)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", len(response))
        self.end_headers()
        self.wfile.write(response)

    do_CONNECT = do_GET = do_HEAD = do_POST = do_PUT = respond


proxy, server = (http.server.ThreadingHTTPServer(("127.0.0.1", port), Handler) for port in (3128, 9443))
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("tls.crt", "tls.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=proxy.serve_forever).start()
server.serve_forever()
