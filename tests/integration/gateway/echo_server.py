"""Runs in a sandbox: answers short JSON on a WebSocket with a list of its path and the JSON."""

import base64
import hashlib
import socketserver
import sys


class Handler(socketserver.StreamRequestHandler):
    """Speaks with one client. Other requests than for a WebSocket get an empty answer."""

    def handle(self) -> None:
        path = self.rfile.readline().split()[1]
        key = b""
        while (line := self.rfile.readline().strip()) != b"":
            name, _, value = line.partition(b": ")
            if name.lower() == b"sec-websocket-key":
                key = value
        if not key:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            return
        accept = hashlib.sha1(key + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest()
        self.wfile.write(
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            b"Sec-WebSocket-Accept: " + base64.b64encode(accept) + b"\r\n\r\n"
        )
        while (head := self.rfile.read(2)) and head[0] == 0x81:
            mask = self.rfile.read(4)
            data = self.rfile.read(head[1] & 0x7F)
            data = bytes(byte ^ mask[i % 4] for i, byte in enumerate(data))
            text = b'["%b", %b]' % (path, data)
            self.wfile.write(bytes((0x81, len(text))) + text)


if __name__ == "__main__":
    socketserver.ThreadingTCPServer.allow_reuse_address = True
    socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
