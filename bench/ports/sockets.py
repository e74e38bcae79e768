"""Measures how much memory the gateway needs for idle WebSockets.

Usage: python -m bench.ports.sockets [NUMBER] [--control]

A small server in this process stands for the control plane, the agents and the sandboxes, because a
node accepts fewer connections to ports. With --control, the gateway cannot reach the agents, so the
WebSockets pass a control node.
"""

import argparse
import asyncio
import base64
import hashlib
import re
import resource
import socket
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
from prism.access.v1 import access_pb2, access_pb2_grpc
from prism.direct.v1 import direct_pb2_grpc
from prism.direct.v1.direct_pb2 import Grant
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_daemon_base.direct_ports import GREETING_BYTES, new_secret, prove

SANDBOX = "sb-0123456789abcdef0123"
GUID = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
SECRET = new_secret()
#: The first byte of a WebSocket frame: FIN and opcode 9.
PING = 0x89
#: The first byte of the reply: FIN and opcode 10.
PONG = 0x8A
#: The bit in the second byte that each frame of a client must have.
MASKED = 0x80


class Access(access_pb2_grpc.AccessServiceServicer):
    """A cluster that needs no tokens."""

    async def GetCaller(self, request: Any, context: Any) -> access_pb2.Caller:
        return access_pb2.Caller(role=access_pb2.ROLE_OPERATOR)


def accept(head: bytes) -> bytes:
    """Return the answer of a program to the request for a WebSocket."""
    key = re.search(rb"(?i)sec-websocket-key: (\S+)", head)
    assert key is not None
    accepted = base64.b64encode(hashlib.sha1(key[1] + GUID).digest())
    return (
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Accept: " + accepted + b"\r\n\r\n"
    )


class Sandboxes(sandbox_pb2_grpc.SandboxServiceServicer, direct_pb2_grpc.GrantServiceServicer):
    """One sandbox, with a program that accepts WebSockets on each port.

    Args:
        agent: Address of the agent; empty: gateways cannot reach it.
    """

    def __init__(self, agent: str) -> None:
        self.agent = agent

    async def ListSandboxes(self, request: Any, context: Any) -> pb.ListSandboxesResponse:
        return pb.ListSandboxesResponse()

    async def GetSandbox(self, request: Any, context: Any) -> pb.Sandbox:
        return pb.Sandbox(id=SANDBOX, state=pb.SANDBOX_STATE_READY)

    async def CreateGrant(self, request: Any, context: Any) -> Grant:
        return Grant(address=self.agent, secret=SECRET) if self.agent else Grant()

    async def ForwardPort(
        self, request_iterator: AsyncIterator[pb.ForwardPortRequest], context: Any
    ) -> AsyncIterator[pb.ForwardPortResponse]:
        await anext(request_iterator)
        response = pb.ForwardPortResponse()
        response.connected.SetInParent()
        yield response
        yield pb.ForwardPortResponse(data=accept((await anext(request_iterator)).data))
        async for _ in request_iterator:
            pass


async def serve_directly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Do what an agent and a program do for a direct connection."""
    await reader.readexactly(GREETING_BYTES)
    writer.write(prove(SECRET))
    writer.write(accept(await reader.readuntil(b"\r\n\r\n")))
    while await reader.read(1024):
        pass
    writer.close()


class IdleClient(asyncio.Protocol):
    """A WebSocket that only answers pings, as browsers do."""

    def __init__(self) -> None:
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: asyncio.Transport = transport  # type: ignore[assignment]
        transport.write(  # type: ignore[attr-defined]
            f"GET / HTTP/1.1\r\nHost: 8000-{SANDBOX}.localhost\r\nUpgrade: websocket\r\n"
            "Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
            "Sec-WebSocket-Version: 13\r\n\r\n".encode()
        )

    def data_received(self, data: bytes) -> None:
        if not self.opened.done():
            if b" 101 " not in data:
                raise SystemExit(data.decode())
            self.opened.set_result(None)
        elif data[0] == PING:
            self.transport.write(bytes((PONG, MASKED | data[1], 0, 0, 0, 0)) + data[2:])

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True


def find_memory(pid: int) -> int:
    """Return the memory of a process in MiB."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    sizes = (int(status.partition(name)[2].split()[0]) for name in ("VmRSS:", "VmSwap:"))
    return sum(sizes) // 1024


async def open_one(port: int, limit: asyncio.Semaphore) -> IdleClient:
    """Open a WebSocket."""
    async with limit:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(IdleClient, "127.0.0.1", port)
        await client.opened
        return client


async def main(count: int, *, is_direct: bool) -> None:
    """Start a gateway, open the WebSockets, and print the memory of the gateway."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    agent = await asyncio.start_server(serve_directly, "127.0.0.1", 0, backlog=1024)
    address = f"127.0.0.1:{agent.sockets[0].getsockname()[1]}"
    # Otherwise gRPC refuses the pings of Prism's clients.
    server = grpc.aio.server(options=(("grpc.http2.max_ping_strikes", 0),))
    access_pb2_grpc.add_AccessServiceServicer_to_server(Access(), server)
    sandboxes = Sandboxes(address if is_direct else "")
    sandbox_pb2_grpc.add_SandboxServiceServicer_to_server(sandboxes, server)
    direct_pb2_grpc.add_GrantServiceServicer_to_server(sandboxes, server)
    api = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    command = ["-m", "prism_gateway.main", f"--listen=127.0.0.1:{port}", f"--api=127.0.0.1:{api}"]
    gateway = await asyncio.create_subprocess_exec(sys.executable, *command, "--log-level=warning")  # noqa: TID251
    limit = asyncio.Semaphore(50)
    while True:
        try:
            first = await open_one(port, limit)
            break
        except OSError:
            await asyncio.sleep(0.1)
    before = find_memory(gateway.pid)
    others = await asyncio.gather(*(open_one(port, limit) for _ in range(count - 1)))
    await asyncio.sleep(2)
    after = find_memory(gateway.pid)
    lost = sum(each.closed for each in (first, *others))
    print(
        f"{count:,} idle WebSockets: gateway {after} MiB, with one of them {before} MiB"
        + (f"; {lost} were closed" if lost else "")
    )
    for client in (first, *others):
        client.transport.close()
    gateway.terminate()
    await gateway.wait()
    await server.stop(0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("number", nargs="?", type=int, default=5000)
    parser.add_argument("--control", action="store_true")
    options = parser.parse_args()
    asyncio.run(main(options.number, is_direct=not options.control))
