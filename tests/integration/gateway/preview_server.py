"""Runs in a sandbox: a page with a script and a WebSocket. It writes each path to /tmp/paths."""

import base64
import hashlib
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_PAGE = """<!doctype html><h1>Preview</h1><p id="post"></p><p id="socket"></p>
<a href="second">Second page</a><script src="app.js"></script>"""
_SCRIPT = """
const show = (id, text) => { document.getElementById(id).textContent = text };
fetch("save", {method: "POST"}).then((it) => it.text()).then((it) => show("post", it));
const socket = new WebSocket(new URL("socket", location.href).href.replace("http", "ws"));
socket.onmessage = (it) => show("socket", it.data);
"""
_FILES = {
    "/app.js": ("text/javascript", _SCRIPT),
    "/save": ("text/plain", "POST works"),
    "/second": ("text/html", "<h1>Second</h1>"),
}
_GREETING = b"WebSocket works"
#: RFC 6455, section 1.3.
_WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class Handler(BaseHTTPRequestHandler):
    """Checks neither cookies nor Origin, like most development servers."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        with open("/tmp/paths", "a") as log:
            print(self.path, file=log)
        if key := self.headers["Sec-WebSocket-Key"]:
            digest = hashlib.sha1((key + _WEBSOCKET_GUID).encode()).digest()
            self.send_response(101)
            self.send_header("Upgrade", "websocket")
            self.send_header("Connection", "Upgrade")
            self.send_header("Sec-WebSocket-Accept", base64.b64encode(digest).decode())
            self.end_headers()
            self.wfile.write(bytes([0x81, len(_GREETING)]) + _GREETING)
            self.rfile.read(1)
            self.close_connection = True
            return
        kind, text = _FILES.get(self.path, ("text/html", _PAGE))
        self.send_response(200)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_GET  # noqa: N815 - it reads no body


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
