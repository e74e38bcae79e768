"""The mirror, and an HTTP proxy on port 8080 that logs its tunnels in DIRECTORY/tunnels."""

import select
import socket
from base64 import b64encode

from tests.rigs.fakes import download_mirror as mirror


class Handler(mirror.Handler):
    def do_CONNECT(self) -> None:
        with open("tunnels", "a", encoding="utf-8") as log:
            print(self.path, file=log)
        if self.headers["Proxy-Authorization"] != f"Basic {b64encode(b'me:p@ss').decode()}":
            self.send_error(407)
            return
        host, _, port = self.path.rpartition(":")
        self.close_connection = True
        with socket.create_connection((host.strip("[]"), int(port))) as server:
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            other = {server: self.connection, self.connection: server}
            while data := (ready := select.select([*other], [], [])[0][0]).recv(65536):
                other[ready].sendall(data)


if __name__ == "__main__":
    mirror.main(Handler)
