"""Runs in a sandbox: answers with what it has received, and with headers for other pages."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    """Answers requests. It closes the connection after /hangup, and never finishes /endless."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if self.path == "/endless":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n.")
            self.rfile.read()
            return
        seen = {
            "path": self.path,
            "connection": self.client_address[1],
            "host": dict(self.headers.items())["Host"],  # in the usual spelling
            "cookie": self.headers["Cookie"],
            "authorization": self.headers["Authorization"],
            "headers": [name.lower() for name in self.headers],
        }
        body = json.dumps(seen).encode()
        self.send_response(302 if self.path == "/redirect" else 200)
        self.send_header("Location", "/elsewhere")
        self.send_header("Set-Cookie", "b=1; Domain=localhost; Path=/")
        self.send_header("Clear-Site-Data", '"cookies"')
        self.send_header("Service-Worker-Allowed", "/")
        self.send_header("Access-Control-Allow-Credentials", "true")
        self.send_header("Secure-Session-Registration", "(ES256)")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        self.close_connection = self.close_connection or self.path == "/hangup"

    do_POST = do_GET  # noqa: N815 - it reads no body


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
