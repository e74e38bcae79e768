"""Compares the gateway with nginx as a proxy.

Usage: PRISM_API=… PRISM_GATEWAY=http://localhost:8080 python -m bench.ports.run

The cluster must run on this machine, as root, with nginx and wrk. Both proxies forward to the same
server: nginx in a sandbox with the image `host`.
"""

import os
import re
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

from prism_client.sync.sandbox import Sandbox
from tests.rigs.programs import run_program

FILES = {"small": 200, "large": 64 * 1024 * 1024}
#: Where the web server in the sandbox listens.
SERVER_PORT = 17490
#: Where the proxy listens that the gateway is compared with.
PROXY_PORT = 17491
#: Both proxies take turns, because other programs disturb.
TURNS = 5
#: The length of one run of wrk.
SECONDS = 2
CONFIG = """
worker_processes 1; daemon off; pid {directory}/nginx.pid; error_log /dev/null;
events {{ worker_connections 4096; }}
http {{
  access_log off; sendfile on;
  client_body_temp_path {directory}/body; proxy_temp_path {directory}/p;
  fastcgi_temp_path {directory}/f; uwsgi_temp_path {directory}/u; scgi_temp_path {directory}/s;
  keepalive_requests 1000000;
  {servers}
}}
"""
SERVER = "server {{ listen 127.0.0.1:{port}; root {directory}; }}"
PROXY = """
  upstream files {{ server 127.0.0.1:{server}; keepalive 64; keepalive_requests 1000000; }}
  server {{
    listen 127.0.0.1:{port};
    location / {{
      proxy_pass http://files; proxy_http_version 1.1; proxy_set_header Connection "";
    }}
  }}
"""


#: Makes wrk send another path and another header with each request.
DIFFERENT = """
local number = 0
request = function()
  number = number + 1
  wrk.headers["X-Number"] = number
  return wrk.format(nil, wrk.path .. "?number=" .. number)
end
"""


def find_network(sandbox: Sandbox) -> str:
    """Return the file of the network namespace of a sandbox."""
    name = sandbox.exec(["readlink", "/proc/self/ns/net"], check=True).stdout.strip()
    for file in Path("/proc").glob("[0-9]*/ns/net"):
        with suppress(OSError):  # the process has ended
            if os.readlink(file) == name:
                return str(file)
    raise SystemExit("the sandbox is not on this machine, or you are not root")


@contextmanager
def proxy(sandbox: Sandbox) -> Iterator[None]:
    """Run nginx as a proxy for the server in the sandbox.

    It runs in the network of the sandbox, and accepts connections from outside on a socket that it
    inherits.
    """
    with tempfile.TemporaryDirectory() as name, socket.socket() as listener:
        os.chmod(name, 0o755)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", PROXY_PORT))
        listener.listen(511)
        file = Path(name, "proxy.conf")
        servers = PROXY.format(port=PROXY_PORT, server=SERVER_PORT)
        file.write_text(CONFIG.format(directory=name, servers=servers))
        process = subprocess.Popen(
            ["nsenter", f"--net={find_network(sandbox)}", "nginx", "-c", str(file)],
            env={**os.environ, "NGINX": f"{listener.fileno()};"},
            pass_fds=[listener.fileno()],
        )
        try:
            yield
        finally:
            process.terminate()
            process.wait()


def start_server(sandbox: Sandbox) -> None:
    """Run the same server of files in a sandbox."""
    directory = "/srv/files"
    sandbox.files.make_directory(directory)
    servers = SERVER.format(port=SERVER_PORT, directory=directory)
    config = "user root;" + CONFIG.format(directory=directory, servers=servers)
    sandbox.files.write(f"{directory}/server.conf", config)
    for path, size in FILES.items():
        sandbox.files.write(f"{directory}/{path}", b"x" * size)
    sandbox.start_exec(["nginx", "-c", f"{directory}/server.conf"])
    with sandbox.forward(SERVER_PORT):
        pass


def load(
    url: str, connections: int, headers: dict[str, str], script: str = ""
) -> tuple[float, float]:
    """Send requests as fast as possible; return requests and MiB per second."""
    options = [part for key, value in headers.items() for part in ("-H", f"{key}: {value}")]
    if script:
        options += ["-s", script]
    command = ["wrk", "-t1", f"-c{connections}", f"-d{SECONDS}", "--timeout=20", *options, url]
    report = run_program(*command).stdout
    requests = re.search(r"Requests/sec:\s+([\d.]+)", report)
    transfer = re.search(r"Transfer/sec:\s+([\d.]+)([KMG]?)B", report)
    if requests is None or transfer is None or "Non-2xx" in report:
        raise SystemExit(report)
    unit = {"": 2**-20, "K": 2**-10, "M": 1.0, "G": 1024.0}[transfer[2]]
    return float(requests[1]), float(transfer[1]) * unit


def compare(sandbox: Sandbox, gateway: str) -> None:
    """Print the throughput of both proxies: the median, and the range of their ratio."""
    start_server(sandbox)
    address = urlsplit(sandbox.url(SERVER_PORT))
    ticket = address.query.partition("=")[2]
    headers = {"Host": address.netloc} | ({"Prism-Token": ticket} if ticket else {})
    with proxy(sandbox), tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        script.write(DIFFERENT)
        script.flush()
        for what, path, connections, more, lua in (
            ("equal small requests", "small", 32, {}, ""),
            ("different small requests", "small", 32, {}, script.name),
            ("small requests on new connections", "small", 32, {"Connection": "close"}, ""),
            ("large files", "large", 4, {}, ""),
        ):
            column = 0 if path == "small" else 1
            ours = []
            theirs = []
            for _ in range(TURNS):
                url = f"http://{gateway}/{path}"
                ours.append(load(url, connections, headers | more, lua)[column])
                other = f"http://127.0.0.1:{PROXY_PORT}/{path}"
                theirs.append(load(other, connections, more, lua)[column])
            unit = "requests/s" if path == "small" else "MiB/s"
            shares = [100 * our / their for our, their in zip(ours, theirs, strict=True)]
            print(
                f"{what}: gateway {median(ours):,.0f} {unit}, nginx {median(theirs):,.0f} {unit}: "
                f"{median(shares):.0f} % [{min(shares):.0f}–{max(shares):.0f}]",
                flush=True,
            )


def main() -> None:
    """Run the measurement."""
    port = urlsplit(os.environ.get("PRISM_GATEWAY", "http://localhost:8080")).port
    with Sandbox.create(memory="2Gi", ttl=1800) as sandbox:
        compare(sandbox, f"127.0.0.1:{port}")


if __name__ == "__main__":
    main()
