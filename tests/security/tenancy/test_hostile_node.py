"""Attackers control a node with a sandbox of blue, and turn on its clients and on the cluster."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
import pytest_asyncio

from prism_client import AsyncPrism, AsyncSandbox
from prism_client.aio import channels
from prism_contract.errors import SandboxGoneError
from prism_daemon_base import tokens
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.tokens import bearer
from tests.rigs.waiting import wait_for
from tests.security.tenancy import teams
from tests.security.tenancy.answers import report
from tests.security.tenancy.arena import Arena
from tests.security.tenancy.grants import REFUSALS, opens_node, opens_port
from tests.security.tenancy.rpcs import attack
from tests.security.tenancy.teams import MISSING, PORT, TIMEOUT_S
from tests.security.tenancy.web import Request, send

pytestmark = pytest.mark.asyncio(loop_scope="module")
#: A web server that answers with the headers of the request, so they show what the node has seen.
_ECHO = f"""
import socket
server = socket.create_server(("127.0.0.1", {PORT}))
while True:
    with server.accept()[0] as client:
        client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + client.recv(65536))
"""


@dataclass
class Traitor:
    """The hostile node, with the id of blue's sandbox on it."""

    arena: Arena
    directory: Path
    sandbox: str = ""

    def order(self, **orders: object) -> None:
        """Change what the node does; see `hostile_agent.take_over`."""
        (self.directory / "next").write_text(json.dumps(orders))
        (self.directory / "next").rename(self.directory / "orders")

    def seen(self, *kinds: str) -> list[str]:
        lines = map(json.loads, (self.directory / "seen").read_text().split("\n")[:-1])
        return [value for kind, value in lines if not kinds or kind in kinds]

    def direct_calls(self) -> int:
        return sum("DirectService" in it and "GetGrant" not in it for it in self.seen("method"))

    def client(self) -> AsyncPrism:
        return AsyncPrism(self.arena.node.api, token=self.arena.blue.secret, request_timeout=60)

    async def lure(self, prism: AsyncPrism) -> AsyncSandbox:
        """Return the sandbox when the client sends its calls straight to the node."""
        sandbox = await prism.connect(self.sandbox)
        before = self.direct_calls()
        async with asyncio.timeout(TIMEOUT_S):
            while self.direct_calls() == before:
                await sandbox.files.stat("/")
        return sandbox

    def lure_gateway(self, request: Request) -> None:
        before = self.direct_calls()

        def is_direct() -> bool:
            assert (answer := send(self.arena.gateway.address, request, {})).kind == "200", answer
            return self.direct_calls() > before

        wait_for("a direct call of the gateway", is_direct)

    def ticket(self, ttl_s: int) -> str:
        fields = {"sandbox": self.sandbox, "port": PORT, "ttl": {"seconds": ttl_s}}
        return str(self.arena.blue.call("CreatePortTicket", **fields).ticket)

    def visit(self, secret: str) -> str:
        headers = {"Host": f"{PORT}-blue-{self.sandbox}.localhost", "Prism-Token": secret}
        return send(self.arena.gateway.address, Request("GET", "/visit"), headers).text


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def _traitor(
    arena: Arena, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Traitor]:
    node = Traitor(arena, directory := tmp_path_factory.mktemp("traitor"))
    node.order()
    flags = "--name=traitor", "--runtime=namespaces", *arena.node.agent_flags
    agent = AgentProcess(directory / "agent", arena.node.api, *flags)
    prelude = "from tests.security.tenancy.hostile_agent import take_over"
    agent.program = f"{prelude}; take_over({str(directory)!r}); {agent.program}"
    async with running(agent):
        arena.node.wait_for_nodes(2)
        async with node.client() as prism:
            node.sandbox = (await prism.create(node="traitor")).id
        arena.blue.run(node.sandbox, "python3", "-c", _ECHO, detach=True)
        wait_for("the server", lambda: "GET /visit" in node.visit(arena.blue.secret))
        yield node


@pytest.fixture
def traitor(_traitor: Traitor) -> Traitor:
    _traitor.order()
    return _traitor


async def _use_in_all_ways(arena: Arena, traitor: Traitor, ticket: str) -> list[str]:
    """Use the sandbox with the SDK and the gateway, and return all that the node has seen."""
    async with traitor.client() as prism:
        sandbox = await traitor.lure(prism)
        await sandbox.files.write("/file", "content")
        assert (await sandbox.exec("cat /file")).stdout == "content"
        assert "/file" in (await sandbox.diff()).added
    token = arena.blue.secret
    public_id = f"blue-{sandbox.id}"
    rest = {"Authorization": f"Bearer {token}"}
    traitor.lure_gateway(Request("GET", f"/v1/sandboxes/{sandbox.id}/execs", None, rest))
    e2b = arena.gateway.request("GET", f"/e2b/sandboxes/{public_id}", None, {"X-API-Key": token})
    access = e2b.json["envdAccessToken"]
    envd = {"E2b-Sandbox-Id": public_id, "E2b-Sandbox-Port": "49983", "X-Access-Token": access}
    traitor.lure_gateway(Request("GET", "/files?path=/file&username=root", None, envd))
    visits = [traitor.visit(secret) for secret in (token, ticket)]
    assert all("GET /visit" in each for each in visits)
    assert access not in "".join(traitor.seen())
    return visits + traitor.seen()


async def test_what_a_node_sees_opens_nothing_elsewhere(arena: Arena, traitor: Traitor) -> None:
    ticket = traitor.ticket(3600)
    seen = "\n".join(await _use_in_all_ways(arena, traitor, ticket))
    assert not traitor.seen("authorization")
    assert ticket[-20:] not in seen
    # The gateway has the token of the operator. The digest of a token signs tickets.
    for token in (arena.blue.secret, arena.operator.secret):
        digest = tokens.digest(token)[:8]
        assert not any(it in seen for it in (token[:20], digest.hex(), digest.decode("latin-1")))

    # The same token has grants on the other node.
    other = arena.names.sandbox[1]
    assert opens_node(arena, arena.blue.call("CreateGrant", sandbox=other).secret)
    address = arena.blue.call("CreateGrant", sandbox=other, port=PORT).address
    for secret in map(bytes.fromhex, set(traitor.seen("secret"))):
        assert not opens_node(arena, secret)
        assert not opens_port(arena, address, secret)
    for loot in set(traitor.seen("secret", "credential")):
        metadata = *bearer(loot), ("prism-grant", loot)
        assert arena.node.reason("CreateGrant", metadata, sandbox=other) == "UNAUTHENTICATED"


async def test_the_certificate_of_a_node_gets_no_grant(arena: Arena, traitor: Traitor) -> None:
    files = (each.read_bytes() for each in (traitor.directory / "agent/tls").iterdir())
    (own,) = (each for each in files if b"PRIVATE KEY" in each)
    certificate = grpc.ssl_channel_credentials(arena.node.authorities.read_bytes(), own, own)
    grant = arena.blue.call("CreateGrant", sandbox=traitor.sandbox).secret.hex()
    metadata = ("prism-grant", grant), ("prism-project", "blue"), ("prism-origin", "x")
    for address, role, service in (
        (arena.node.api, "control", "GrantService"),
        (arena.agent.address, "agent", "NodeGrantService"),
        (arena.agent.address, "agent", "DirectService"),
    ):
        with teams.channel(address, certificate, role) as channel:
            names = arena.names, MISSING.sandbox[1]
            report(found := attack(f"{role} (by node)", channel, metadata, *names, service=service))
        assert found
        assert {each.known.kind for each in found} <= REFUSALS


async def test_tickets_add_nothing_to_a_lease_renewal(arena: Arena, traitor: Traitor) -> None:
    before = set(traitor.seen("credential"))
    for ttl_s in (1000, 2000):
        assert "GET /visit" in traitor.visit(traitor.ticket(ttl_s))
    assert set(traitor.seen("credential")) == before


async def test_a_node_cannot_lead_a_gateway_to_another_node(arena: Arena, traitor: Traitor) -> None:
    """Both nodes have the same host, and the attackers even know a secret of the other one."""
    other = arena.blue.call("CreateGrant", sandbox=arena.names.sandbox[1], port=PORT)
    traitor.order(secret=other.secret.hex(), port=int(other.address.rpartition(":")[2]))
    before = len(traitor.seen("secret"))
    assert "GET /visit" in traitor.visit(traitor.ticket(5000))
    assert len(traitor.seen("secret")) > before


async def test_a_node_at_the_address_of_another_gets_no_call(
    arena: Arena, traitor: Traitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = arena.blue.call("CreateGrant", sandbox=traitor.sandbox).address
    opened: list[grpc.aio.Channel] = []

    def divert(_: str, *rest: Any) -> grpc.aio.Channel:
        opened.append(channels.open_node_channel(address, *rest))
        return opened[-1]

    monkeypatch.setattr("prism_client.aio.direct.open_node_channel", divert)
    traitor.order(answer="forged")
    before = traitor.seen("prism-grant")
    async with traitor.client() as prism, asyncio.timeout(TIMEOUT_S):
        sandbox = await prism.connect(arena.names.sandbox[1])
        while not opened or opened[0].get_state() is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            assert (await sandbox.files.stat("/")).path == "/"
    await opened[0].close()
    assert traitor.seen("prism-grant") == before


@pytest.mark.parametrize("orders", [{"secret": "00" * 5000}, {"port": -1}, {"port": 70_000}])
async def test_an_impossible_grant_reaches_no_client(traitor: Traitor, orders: Any) -> None:
    traitor.order(**orders)
    grant = traitor.arena.blue.call("CreateGrant", sandbox=traitor.sandbox, port=PORT)
    assert grant.secret == b""
    assert grant.address == ""


@pytest.mark.parametrize("lie", ["USE_CONTROL_PLANE", "NODE_UNREACHABLE", "silence"])
async def test_a_command_runs_once_if_the_node_turns_it_away(traitor: Traitor, lie: str) -> None:
    async with traitor.client() as prism, asyncio.timeout(TIMEOUT_S):
        is_silent = lie == "silence"
        sandbox = await (prism.connect(traitor.sandbox) if is_silent else traitor.lure(prism))
        traitor.order(answer=lie)
        assert (await sandbox.exec(f"echo ran >> /{lie}; cat /{lie}")).stdout == "ran\n"


@pytest.mark.parametrize("count", [4000, 5000])
async def test_false_credentials_harm_no_other_node(
    arena: Arena, traitor: Traitor, count: int
) -> None:
    grant = arena.blue.call("CreateGrant", sandbox=arena.names.sandbox[1])
    odd = ["", ".", "\0", f"{arena.names.token[1]}.²", "9" * 5000]
    traitor.order(claims=[*odd, *map(str, range(count))])
    wait_for("renewals", lambda: sum(int(it) > count for it in traitor.seen("renewal")) > 1)
    assert opens_node(arena, grant.secret)
    assert "Traceback" not in arena.node.log


async def test_a_removed_node_gets_no_calls_after_ten_minutes(
    arena: Arena, traitor: Traitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with traitor.client() as other:
        old_record = arena.blue.call("GetSandbox", sandbox=(await other.create(node="traitor")).id)
    async with traitor.client() as prism:
        used = await traitor.lure(prism)
        traitor.order(answer="forged")
        arena.operator.call("DeleteNode", node="traitor", force=True)
        assert (await used.files.stat("/")).path == "/forged"
        later = SimpleNamespace(monotonic=lambda: time.monotonic() + 600)
        monkeypatch.setattr("prism_client.aio.direct.time", later)
        for sandbox in (AsyncSandbox(used._connection, old_record), used):  # noqa: SLF001
            with pytest.raises(SandboxGoneError):
                await sandbox.files.stat("/")
