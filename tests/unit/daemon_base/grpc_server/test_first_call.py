"""On a node's port, the C code gets no bytes of a client without a certificate or a grant."""

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import grpc
import hpack
import pytest
from google.protobuf.empty_pb2 import Empty
from prism.direct.v1.direct_pb2_grpc import DirectServiceStub
from prometheus_client import CollectorRegistry

from prism_agent.api.direct import DirectService
from prism_agent.grants import Grants
from prism_client.aio.channels import open_node_channel
from prism_contract import direct
from prism_contract.addresses import Address
from prism_contract.rpc import tls, trust
from prism_contract.rpc.status import from_rpc_error
from prism_daemon_base.audit import AuditLog
from prism_daemon_base.caller import Caller, Role
from prism_daemon_base.grpc_server import first_call
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.http2.connection import Http2Connection, ProtocolError
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs import certificates

_HEADERS = {":path": "/a/b", direct.GRANT: "ab" * 32}
_BLOCK = hpack.Encoder().encode(_HEADERS)
_SETTINGS = first_call.frame(4, 0, 0, b"")
#: With Huffman codes, padding, a priority and a continuation, none of which grpcio sends.
_START = (
    first_call.PREFACE
    + _SETTINGS
    + first_call.frame(1, 0x28, 3, b"\2" + bytes(5) + _BLOCK[:9] + bytes(2))
    + first_call.frame(9, 4, 3, _BLOCK[9:])
)


class _Node(NamedTuple):
    address: Address
    authorities: trust.Authorities
    grants: Grants
    #: What the C code has got.
    parsed: bytearray
    server: RpcServer

    def secret(self, port: tuple[str, int] | None = None) -> str:
        grant = self.grants.add(Caller("ci", Role.USER, "red", port))
        assert grant is not None
        return grant.secret.hex()


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[_Node]:
    monkeypatch.setattr(tls, "_identity", None)
    certificates.make(tmp_path, "agent")
    tls.set_identity(tls.PeerRole.AGENT, certificates.files(tmp_path, "agent"))
    parsed = bytearray()
    receive = Http2Connection.receive

    def record(connection: Http2Connection, data: bytes) -> None:
        parsed.extend(data)
        receive(connection, data)

    monkeypatch.setattr(Http2Connection, "receive", record)
    grants = Grants()
    grants.renew(time.monotonic() + 3600, ())
    metrics = CallMetrics(CollectorRegistry())
    audit = AuditLog(str(tmp_path / "audit"))
    server = RpcServer(Address("127.0.0.1", 0), "--listen", metrics, audit=audit)
    DirectService(grants, Mock(), 0, None).add_to(server, Mock(), Mock())
    address = server.bind()
    await server.start()
    yield _Node(address, trust.Authorities.read(str(tmp_path / "ca.pem")), grants, parsed, server)
    await server.stop(0)


async def test_only_a_grant_lets_a_client_reach_the_c_code(node: _Node, tmp_path: Path) -> None:
    channel = open_node_channel(str(node.address), "agent.prism", node.authorities)
    async with channel:
        call: Any = DirectServiceStub(channel).GetGrant
        for secret in ("", "no hex", "ab" * 32, node.secret(("sb-1", 80))):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call(Empty(), timeout=30, metadata=((direct.GRANT, secret),))
            error = from_rpc_error(caught.value)
            assert error.reason == direct.USE_CONTROL_PLANE
            assert direct.NO_GRANT in error.metadata
        assert not node.parsed
        assert (tmp_path / "audit").read_text().count("UNAUTHENTICATED") == 4
        await call(Empty(), timeout=30, metadata=((direct.GRANT, node.secret()),))
        assert node.parsed.startswith(first_call.PREFACE)


async def test_invalid_bytes_do_not_reach_the_c_code(node: _Node) -> None:
    too_long = first_call.PREFACE + first_call.frame(1, 4, 1, bytes(first_call.BYTES_MAX))
    for data in (b"GET / HTTP/1.1\r\n\r\n", b"\0", first_call.PREFACE + 20 * _SETTINGS, too_long):
        reader, writer = await asyncio.open_connection(
            node.address.host,
            node.address.port,
            ssl=node.authorities.context,
            server_hostname="agent.prism",
        )
        writer.write(data)
        with contextlib.suppress(ConnectionError):
            await reader.read()
        writer.transport.abort()
    assert not node.parsed


@pytest.mark.parametrize("start", [first_call.PREFACE, _START], ids=["slow", "refused"])
async def test_a_client_without_a_grant_cannot_keep_its_connection(
    node: _Node, start: bytes
) -> None:
    reader, writer = await asyncio.open_connection(
        node.address.host,
        node.address.port,
        ssl=node.authorities.context,
        server_hostname="agent.prism",
    )
    writer.write(start)
    assert await reader.read(1)
    (connection,) = node.server._clients.connections  # noqa: SLF001
    for _ in range(3):
        connection.data_received(_SETTINGS)
        connection.check_alive()
    await asyncio.wait_for(connection.lost, 30)
    writer.transport.abort()
    assert not node.parsed


def test_the_first_call_can_arrive_in_pieces() -> None:
    assert not any(first_call.read(_START[:size]) for size in range(len(_START)))
    assert first_call.read(_START + bytes(100_000)) == (3, _HEADERS)


def test_damaged_frames_cause_only_protocol_errors() -> None:
    chance = random.Random(1)
    for _ in range(3000):
        data = bytearray(_START)
        for _ in range(chance.randrange(1, 4)):
            data[chance.randrange(len(first_call.PREFACE), len(data))] = chance.randrange(256)
        with contextlib.suppress(ProtocolError):
            first_call.read(bytes(data))
