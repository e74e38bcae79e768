"""Secrets for hosts: stock clients in a sandbox use them, but nothing in the sandbox has them."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.proxy.authority import issue, open_authority, read_certificate
from tests import needs
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import API, PUBLIC, FakeInternet, InternetAgent, logged
from tests.integration.agent.steps import kill_and_restart, left_of, wait_until
from tests.rights import assert_has_no_rights

VALUE = "sk-not-in-the-sandbox"
#: What programs see if the server returns the header with the secret.
HIDDEN = f"Bearer {'*' * len(VALUE)}"
HOST = "api.example.org"
#: An HTTPS server that prints the credentials that it gets, and answers with them. /away leads to
#: another host.
SERVER = """
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        text = self.headers.get("Authorization", "nothing")
        print(self.path, text, flush=True)
        self.send_response(302 if self.path == "/away" else 200)
        self.send_header("Location", "https://good.example.org/stolen")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())
    def log_message(self, *_):
        pass
server = http.server.ThreadingHTTPServer((sys.argv[1], 443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[2])
server.socket = context.wrap_socket(server.socket, server_side=True)
print("up", flush=True)
server.serve_forever()
"""
#: Sends the placeholder as client libraries do, with the module of the standard library.
PYTHON = f"""
import os, urllib.request
for path in ("one", "two"):
    headers = {{"Authorization": "Bearer " + os.environ["TOKEN"]}}
    request = urllib.request.Request("https://{HOST}/" + path, headers=headers)
    print(urllib.request.urlopen(request).read().decode())
"""
#: The same for Node.js, which trusts other authorities only by a variable of its own.
NODE = f"""
const headers = {{authorization: "Bearer " + process.env.TOKEN}}
fetch("https://{HOST}/node", {{headers}}).then((it) => it.text()).then(console.log)
"""


@pytest.fixture(autouse=True)
def certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return key and certificate of the server, which the agent will trust."""
    (tmp_path / "world").mkdir()
    authority = open_authority(tmp_path / "world", [HOST])
    (tmp_path / "world/server.pem").write_bytes(issue(authority, [HOST]))
    (tmp_path / "world/ca.pem").write_bytes(read_certificate(tmp_path / "world"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "world/ca.pem"))
    return tmp_path / "world/server.pem"


@pytest.fixture
def log(internet: FakeInternet, certificate: Path, tmp_path: Path) -> Iterator[Path]:
    """Return the file with what the server has received."""
    path = tmp_path / "server.log"
    command = ["ip", "netns", "exec", internet.internet_netns, sys.executable, "-c", SERVER]
    with path.open("w") as output:
        process = subprocess.Popen([*command, API, str(certificate)], stdout=output, stderr=output)
    try:
        yield path
    finally:
        process.kill()
        process.wait()


def lines(log: Path) -> list[str]:
    return log.read_text().splitlines()


async def test_stock_clients_use_a_secret_that_the_sandbox_does_not_have(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, log: Path
) -> None:
    agent = internet_agent
    await wait_until(lambda: "up" in log.read_text())
    await control_plane.wait_for_registrations(1)
    control_plane.put_secret("KEY", VALUE)
    control_plane.put_secret("SET", VALUE, "Authorization: Bearer {}")

    spec = pb.SandboxSpec(secrets=[pb.SecretUse(name="KEY", env="TOKEN", hosts=[HOST])])
    sandbox = "sb-1"
    await control_plane.create(sandbox, spec=spec)
    result = await agent.python(sandbox, PYTHON)
    assert result.stdout.decode().split("\n") == [HIDDEN, HIDDEN, ""], result.stderr
    reached = await agent.stub.ListConnections(pb.ListConnectionsRequest(sandbox=sandbox))
    assert logged(reached)[f"TCP {HOST} 443"] == "--secret"
    with_node = shutil.which("node", path="/usr/bin") is not None
    if with_node:
        result = await agent.run(sandbox, ["/usr/bin/node", "-e", NODE])
        assert result.stdout.decode() == f"{HIDDEN}\n", result.stderr
    found = await agent.run(sandbox, ["sh", "-c", "env; cat /run/prism/*"])
    assert b"TOKEN=prism-secret-KEY\n" in found.stdout
    assert b"PRIVATE KEY" not in found.stdout
    assert VALUE.encode() not in found.stdout
    (proxy,) = (
        each
        for each in psutil.process_iter(["ppid", "cmdline"])  # skips those that end meanwhile
        if each.info["ppid"] == agent.pid
        and "prism_agent.network.proxy.process" in (each.info["cmdline"] or ())
    )
    assert_has_no_rights(proxy.pid)
    assert not [name for name in proxy.environ() if name.startswith("PRISM")]
    assert {each.path for each in proxy.open_files()} <= {str(agent.log)}

    spec.secrets[0].name = "SET"
    sandbox = "sb-2"
    await control_plane.create(sandbox, spec=spec)
    curl = ["curl", "-sS", "--max-time", "20"]
    result = await agent.run(sandbox, [*curl, f"https://{HOST}/curl"])
    assert result.stdout.decode() == HIDDEN, result.stderr
    # Nothing else can be reached: not the address of the host, and not the target of a redirect.
    urls = (f"https://{API}", f"https://{PUBLIC}", f"http://{HOST}", "https://good.example.org")
    loop = 'for url; do curl -skL --max-time 20 "$url" >&2; echo $?; done'
    result = await agent.run(sandbox, ["sh", "-c", loop, "", *urls, f"https://{HOST}/away"])
    assert result.stdout.split() == [b"7", b"7", b"7", b"6", b"6"], result.stderr
    # A server in the sandbox can use the port of HTTPS.
    program = "import socket; socket.create_server(('', 443)).close()"
    result = await agent.python(sandbox, program)
    assert result.code == 0, result.stderr

    await kill_and_restart(agent, control_plane)
    result = await agent.run(sandbox, [*curl, f"https://{HOST}/again"])
    assert result.stdout.decode() == HIDDEN, result.stderr
    received = [line.split(maxsplit=1) for line in lines(log)[1:]]
    paths = ["/one", "/two", *(["/node"] if with_node else []), "/curl", "/away", "/again"]
    assert received == [[path, f"Bearer {VALUE}"] for path in paths]
    assert VALUE not in agent.log.read_text()

    # The agent and the proxy both have the listener of each sandbox.
    assert len(left_of(agent)["sockets"]) >= 4
    for sandbox in ("sb-1", "sb-2"):
        await control_plane.delete(sandbox, grace_s=0)
    await wait_until(lambda: not left_of(agent)["sockets"], 20)

    needs.gvisor.check()
    spec.runtime = "gvisor"
    await control_plane.create("sb-gvisor", spec=spec)
    result = await agent.run("sb-gvisor", [*curl, f"https://{HOST}/gvisor"])
    assert result.stdout.decode() == HIDDEN, result.stderr
