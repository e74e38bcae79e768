"""The data between a worker and its main process is bounded, also if one of them does not read."""

# ruff: noqa: SLF001 - the ends of the link are private

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

import grpc
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.limits import MIB
from prism_daemon_base.grpc_server import headers, workers
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.relay import frames, worker
from prism_daemon_base.grpc_server.relay.link import Link
from prism_daemon_base.grpc_server.server import RpcServer
from tests.unit.daemon_base.grpc_server import http2_client as client
from tests.unit.daemon_base.grpc_server.guarded_server import METHOD
from tests.unit.daemon_base.grpc_server.http2_client import expanding_calls


class _LargeResponses(cluster_pb2_grpc.ClusterServiceServicer):
    async def GetCluster(self, *_: Any) -> cluster_pb2.Cluster:
        return cluster_pb2.Cluster(id="c" * MIB)


def _server() -> RpcServer:
    return RpcServer(Address("127.0.0.1", 0), "--api", CallMetrics(CollectorRegistry()))


@contextlib.asynccontextmanager
async def _connected(protocol: Link | worker._Connection) -> AsyncIterator[socket.socket]:
    """Connect a protocol, and return the other end, which nobody reads."""
    own, other = socket.socketpair()
    transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, own)
    with other:
        try:
            yield other
        finally:
            transport.abort()
            await protocol.lost


async def _turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_a_worker_takes_no_calls_while_the_main_process_does_not_read() -> None:
    calls = list(expanding_calls(METHOD, 2700))
    data = client.BEGINNING
    for first in range(0, len(calls), 90):
        data += b"".join(calls[first : first + 90])
        data += client.frame(0x20, 0, 0, bytes(4096))  # the calls begin before they are cancelled
        for number in range(first, first + 90):
            data += client.frame(client.RST_STREAM, 0, 2 * number + 1, bytes(4))
    with socket.socket() as unused:
        link = worker._Worker(unused)
        connection = worker._Connection(link, "ipv4:127.0.0.1:1")
        async with _connected(link) as main, _connected(connection):
            connection.data_received(data)
            await _turns(500)
            assert MIB < link.unsent_bytes() < 4 * MIB
            main.setblocking(False)
            async with asyncio.timeout(10):
                while connection._unprocessed:
                    with contextlib.suppress(BlockingIOError):
                        main.recv(MIB)
                    await asyncio.sleep(0)


async def test_large_responses_fail_while_too_much_waits_for_the_front_end() -> None:
    server = _server()
    server.add(cluster_pb2_grpc.add_ClusterServiceServicer_to_server, _LargeResponses())  # type: ignore[abstract]
    sent = asyncio.Queue[frames.ToFrontEnd]()
    back_end = server.open_back_end(sent.put_nowait, lambda: 1024 * MIB)
    back_end.open_for_peer("ipv4:127.0.0.1:1", {})
    back_end.receive(frames.Begin(1, 0, METHOD, (), None, b"", is_complete=True))
    frame = await sent.get()
    assert isinstance(frame, frames.Finish)
    status = headers.parse_status(frame.trailers)
    assert status is not None
    assert status.code is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_slow_worker_may_begin_no_calls_but_does_not_count_as_hung() -> None:
    with socket.socket() as unused:
        link = workers._Worker(_server(), unused)
        async with _connected(link) as other:
            for _ in range(40):
                link._respond(frames.Write(1, bytes(MIB + 1), reports=False))
            assert link._transport is not None
            assert not link._transport.is_reading()
            for _ in range(3):
                other.recv(MIB)
                await _turns(5)
                link.count_interval()
            assert link.silent_intervals == 1
            link.count_interval()
            assert link.silent_intervals == 2
