"""Runs an RpcServer in the event loop of a test."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.rpc.status import RemoteError, from_rpc_error
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer


@asynccontextmanager
async def serving(
    register: Callable[[Any, Any], None],
    servicer: object,
    *callers: Any,
    registry: CollectorRegistry | None = None,
    **options: Any,
) -> AsyncIterator[RpcServer]:
    """Serve one service for the block. The arguments are those of RpcServer and of its `add`."""
    metrics = CallMetrics(registry or CollectorRegistry())
    server = RpcServer(Address("127.0.0.1", 0), "--api", metrics, **options)
    server.add(register, servicer, *callers)
    server.bind()
    await server.start()
    try:
        yield server
    finally:
        await server.stop(0)


def add_functions(kinds: dict[str, list[Callable[..., Any]]], server: RpcServer) -> None:
    """Register the service test.Test: functions that exchange bytes, by kinds like unary_stream."""
    handlers = {
        each.__name__: getattr(grpc, f"{kind}_rpc_method_handler")(each)
        for kind, functions in kinds.items()
        for each in functions
    }
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Test", handlers)])


async def failure(call: Awaitable[Any]) -> RemoteError:
    """Return the error of a call that must fail."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return from_rpc_error(caught.value)
