"""The gRPC server with grpcurl, a client in Go: directly, and behind HTTP/2 proxies."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.limits import MIB
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.ports import free_port
from tests.rigs.proxies import start_proxy

Context = grpc.aio.ServicerContext[Any, Any]

PROTO = """
syntax = "proto3";
package test;
message Data { string text = 1; }
service Test {
  rpc Echo(stream Data) returns (stream Data);
  rpc Wait(Data) returns (Data);
  rpc Refuse(stream Data) returns (Data);
  rpc Stop(Data) returns (Data);
}
"""
NGINX = """
events {}
http {
  server {
    listen 127.0.0.1:PORT http2;
    client_max_body_size 0;
    location / { grpc_pass grpc://SERVER; }
  }
}
"""
HAPROXY = """
defaults
  mode http
  timeout connect 10s
  timeout client 1m
  timeout server 1m
listen proxy
  bind 127.0.0.1:PORT proto h2
  server server SERVER proto h2
"""


class Service:
    """Handlers that exchange encoded messages. `stop` stops the server."""

    def __init__(self, server: RpcServer, tasks: asyncio.TaskGroup) -> None:
        self._server = server
        self._tasks = tasks

    async def echo(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for each in requests:
            yield each

    async def wait(self, request: bytes, context: Context) -> bytes:
        await asyncio.Event().wait()
        return b""

    async def refuse(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, "no")

    async def stop(self, request: bytes, context: Context) -> bytes:
        stopping = self._tasks.create_task(self._server.stop(20))
        done, _ = await asyncio.wait({stopping}, timeout=0.1)
        return b"" if done else request


@pytest.mark.parametrize("proxy", ["", "nginx", "haproxy"])
async def test_grpcurl_and_server_understand_each_other(
    proxy: str, tmp_path: Path, slack: int
) -> None:
    server = RpcServer(Address("127.0.0.1", 0), "--api", CallMetrics(CollectorRegistry()), 4 * MIB)
    address = server.bind()
    process = None
    if proxy:
        text = (NGINX if proxy == "nginx" else HAPROXY).replace("SERVER", str(address))
        address = Address("127.0.0.1", free_port())
        text = text.replace("PORT", str(address.port))
        process = start_proxy(proxy, text, address.port, tmp_path)
    (tmp_path / "test.proto").write_text(PROTO)

    async def call(method: str, *texts: str, flags: tuple[str, ...] = ()) -> tuple[int, list[str]]:
        """Return the gRPC status, and the texts of the answers."""
        proto = ("-import-path", tmp_path, "-proto", "test.proto")
        client = await asyncio.create_subprocess_exec(  # noqa: TID251
            "grpcurl",
            "-plaintext",
            "-d",
            "@",
            *proto,
            *flags,
            str(address),
            f"test.Test/{method}",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        requests = "".join(json.dumps({"text": text}) for text in texts)
        output, _ = await client.communicate(requests.encode())
        answers = json.loads(f"[{output.decode()}]".replace("}\n{", "},{"))
        assert client.returncode is not None
        return max(0, client.returncode - 64), [each["text"] for each in answers]

    try:
        async with asyncio.TaskGroup() as tasks:
            service = Service(server, tasks)
            handlers = {
                "Echo": grpc.stream_stream_rpc_method_handler(service.echo),
                "Wait": grpc.unary_unary_rpc_method_handler(service.wait),
                "Refuse": grpc.stream_unary_rpc_method_handler(service.refuse),
                "Stop": grpc.unary_unary_rpc_method_handler(service.stop),
            }
            server.add_generic_rpc_handlers(
                [grpc.method_handlers_generic_handler("test.Test", handlers)]
            )
            await server.start()
            await server.set_serving(True)
            texts = [*map(str, range(100)), "a" * 3_000_000]
            flags = ("-max-msg-sz", str(4 * MIB))
            assert await call("Echo", *texts, flags=flags) == (0, texts)
            late = grpc.StatusCode.DEADLINE_EXCEEDED.value[0]
            # This time includes the connection.
            assert await call("Wait", "", flags=("-max-time", str(0.4 * slack))) == (late, [])
            # The server refuses the call before it has read the messages.
            refused = grpc.StatusCode.PERMISSION_DENIED.value[0]
            assert await call("Refuse", *texts) == (refused, [])
            # The server stops, but waits for this call.
            assert await call("Stop", "last") == (0, ["last"])
    finally:
        await server.stop(0)  # an open socket of a failed attempt would fail the next one too
        if process is not None:
            process.terminate()
            process.wait(20)
