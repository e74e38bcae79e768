"""Secrets for hosts: stock clients in a sandbox use them, but nothing in the sandbox has them."""

import shutil
from pathlib import Path

import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests import needs
from tests.integration.agent.network.secret_host import (
    HIDDEN,
    HOST,
    VALUE,
    certificate,
    lines,
    log,
)
from tests.rigs.agent.steps import kill_and_restart, left_of
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import API, PUBLIC, InternetAgent, logged
from tests.rigs.rights import assert_has_no_rights
from tests.rigs.waiting import until

__all__ = ["certificate", "log"]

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


async def test_stock_clients_use_a_secret_that_the_sandbox_does_not_have(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, log: Path
) -> None:
    agent = internet_agent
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
    await until(lambda: not left_of(agent)["sockets"], 20)

    needs.gvisor.check()
    spec.runtime = "gvisor"
    await control_plane.create("sb-gvisor", spec=spec)
    result = await agent.run("sb-gvisor", [*curl, f"https://{HOST}/gvisor"])
    assert result.stdout.decode() == HIDDEN, result.stderr
