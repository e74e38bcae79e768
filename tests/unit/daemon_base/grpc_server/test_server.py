"""RpcServer: error statuses, call metrics, limits and health checks over a real port."""

import asyncio
import os
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import AsyncMock

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.errors import NoLeaderError, WrongStateError
from prism_contract.rpc import channels
from prism_contract.rpc.status import RemoteError, to_status
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.local_user import user_of_call
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.rpc_servers import add_functions, failure, serving
from tests.rigs.waiting import until

SERVICE = "prism.cluster.v1.ClusterService"
Context = grpc.aio.ServicerContext[Any, Any]


GET = cluster_pb2.GetClusterRequest()


class Servicer(cluster_pb2_grpc.ClusterServiceServicer):
    """Raises `error`, if it is set."""

    error: BaseException | None = None

    async def GetCluster(self, request: Any, context: Context) -> cluster_pb2.Cluster:
        """Return the client and the project of the call."""
        if self.error is not None:
            raise self.error
        return cluster_pb2.Cluster(id=f"{caller.client.get()} {caller.identity.get().project}")

    async def Backup(self, request: Any, context: Context) -> AsyncIterator[Any]:
        yield cluster_pb2.BackupResponse(data=b"x")
        if self.error is not None:
            raise self.error
        await asyncio.Event().wait()

    async def ListControlNodes(self, request: Any, context: Context) -> None:
        await context.abort(grpc.StatusCode.DATA_LOSS, "aborted by the handler")


class Connection(NamedTuple):
    """A running server, and a client."""

    server: RpcServer
    servicer: Servicer
    registry: CollectorRegistry
    channel: grpc.aio.Channel
    stub: Any

    async def wait_counted(self, method: str, code: str) -> None:
        """Wait until a call is counted, which happens after the client has the response."""
        labels = {"grpc_service": SERVICE, "grpc_method": method, "grpc_code": code}
        count = partial(self.registry.get_sample_value, "grpc_server_handled_total", labels)
        await until(lambda: bool(count()))


@asynccontextmanager
async def connected(**options: Any) -> AsyncIterator[Connection]:
    registry = CollectorRegistry()
    servicer = Servicer()
    add = cluster_pb2_grpc.add_ClusterServiceServicer_to_server
    async with (
        serving(add, servicer, registry=registry, **options) as server,
        channels.open_channel(str(server.address)) as channel,
    ):
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        yield Connection(server, servicer, registry, channel, stub)


@pytest.fixture
async def connection() -> AsyncIterator[Connection]:
    async with connected() as made:
        yield made


async def test_handler_knows_the_client_and_the_project(connection: Connection) -> None:
    for metadata, pattern in (
        ({caller.ORIGIN: "ipv4:10.0.0.1:5", caller.PROJECT: "web"}, "ipv4:10.0.0.1:5 web"),
        ({caller.ORIGIN: "x" * 500}, "x{128} "),
        ({}, r"ipv4:127.0.0.1:\d+ "),
    ):
        answer = await connection.stub.GetCluster(GET, metadata=tuple(metadata.items()))
        assert re.fullmatch(pattern, answer.id)
    await connection.wait_counted("GetCluster", "OK")


@pytest.mark.parametrize(("sent", "is_kept"), [("trace-7/a:b", True), ("two words", False)])
async def test_unexpected_error_is_logged_and_the_client_gets_only_the_request_id(
    connection: Connection, sent: str, is_kept: bool, caplog: pytest.LogCaptureFixture
) -> None:
    connection.servicer.error = KeyError("secret")
    error = await failure(connection.stub.GetCluster(GET, metadata=((caller.REQUEST_ID, sent),)))
    assert error.status_code is grpc.StatusCode.INTERNAL
    assert "request id" in error.message
    assert "secret" not in error.message
    assert (sent in error.message) is is_kept
    assert "KeyError: 'secret'" in caplog.text
    await connection.wait_counted("GetCluster", "INTERNAL")


async def test_expected_errors_reach_the_client_and_are_not_logged(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    stub = connection.stub
    inner = ExceptionGroup("g", [WrongStateError("inner")])
    for error, reason in (
        (RemoteError(to_status(WrongStateError("far", reason="SANDBOX_PAUSED"))), "SANDBOX_PAUSED"),
        (BaseExceptionGroup("g", [ValueError("noise"), inner]), "WRONG_STATE"),
        (TimeoutError(), "DEADLINE_EXCEEDED"),
        (NoLeaderError("no leader", retry_after_s=0.5, metadata={"a": "b"}), "NO_LEADER"),
    ):
        connection.servicer.error = error
        remote = await failure(stub.GetCluster(GET))
        assert remote.reason == reason
    assert remote.message == "no leader"
    assert remote.retry_after_s == 0.5
    assert remote.metadata["a"] == "b"
    assert (
        await failure(stub.DeleteControlNode(cluster_pb2.DeleteControlNodeRequest()))
    ).reason == "NOT_SERVED"
    await failure(stub.ListControlNodes(cluster_pb2.ListControlNodesRequest()))
    await connection.wait_counted("ListControlNodes", "DATA_LOSS")
    # gRPC raises this if a client has gone.
    connection.servicer.error = ExceptionGroup("g", [type("ExecuteBatchError", (Exception,), {})()])
    await failure(stub.GetCluster(GET))
    assert not [each for each in caplog.records if each.name.startswith("prism")]


async def test_stream_ends_with_its_error_or_is_cancelled(connection: Connection) -> None:
    call = connection.stub.Backup(cluster_pb2.BackupRequest())
    await call.read()
    call.cancel()
    await connection.wait_counted("Backup", "CANCELLED")
    connection.servicer.error = WrongStateError("in the middle")
    call = connection.stub.Backup(cluster_pb2.BackupRequest())
    assert (await call.read()).data == b"x"
    assert (await failure(call.read())).reason == "WRONG_STATE"
    await connection.wait_counted("Backup", "FAILED_PRECONDITION")


async def test_client_over_its_call_limit_is_refused_but_health_checks_work() -> None:
    async with connected(limiter=CallLimiter(calls_per_client_max=0)) as connection:
        stub = connection.stub
        for call in (stub.GetCluster(GET), stub.Backup(cluster_pb2.BackupRequest()).read()):
            error = await failure(call)
            assert error.reason == "TOO_MANY_CALLS"
            assert error.retry_after_s
        # Otherwise a load balancer would treat a busy server as dead.
        health = health_pb2_grpc.HealthStub(connection.channel)
        for is_serving, status in ((False, "NOT_SERVING"), (True, "SERVING")):
            await connection.server.set_serving(is_serving)
            answer = await health.Check(health_pb2.HealthCheckRequest(service=SERVICE))
            assert answer == health_pb2.HealthCheckResponse(status=status)


async def test_reflection_finds_methods(connection: Connection) -> None:
    stub: Any = reflection_pb2_grpc.ServerReflectionStub(connection.channel)
    request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=f"{SERVICE}.GetCluster")
    [answer] = [each async for each in stub.ServerReflectionInfo(iter([request]), timeout=20)]
    assert b"cluster.proto" in answer.file_descriptor_response.file_descriptor_proto[0]
    request = reflection_pb2.ServerReflectionRequest(
        file_by_filename="prism/cluster/v1/cluster.proto"
    )
    [by_name] = [each async for each in stub.ServerReflectionInfo(iter([request]), timeout=20)]
    assert by_name.file_descriptor_response == answer.file_descriptor_response


async def test_request_of_a_response_stream_counts_towards_the_limit() -> None:
    async with connected(limiter=CallLimiter(bytes_per_client_max=1000)) as connection:
        request = health_pb2.HealthCheckRequest(service="x" * 600).SerializeToString()
        backup: Any = connection.channel.unary_stream(f"/{SERVICE}/Backup")
        first = backup(request)
        await first.read()
        assert (await failure(backup(request).read())).reason == "TOO_MANY_CALLS"
        first.cancel()


async def test_anonymous_callers_cannot_leave_large_requests_in_the_server() -> None:
    async with connected(identify=AsyncMock(return_value=caller.ANONYMOUS)) as connection:
        text = "x" * 20_000
        health: Any = health_pb2_grpc.HealthStub(connection.channel)
        reflection: Any = reflection_pb2_grpc.ServerReflectionStub(connection.channel)
        request = reflection_pb2.ServerReflectionRequest(host=text)
        for call in (
            health.Watch(health_pb2.HealthCheckRequest(service=text)),
            reflection.ServerReflectionInfo(iter([request])),
        ):
            assert (await failure(call.read())).status_code is grpc.StatusCode.INVALID_ARGUMENT


async def test_health_watch_gets_changes_after_another_watch_has_ended(
    connection: Connection,
) -> None:
    health: Any = health_pb2_grpc.HealthStub(connection.channel)
    ended = health.Watch(health_pb2.HealthCheckRequest())
    staying = health.Watch(health_pb2.HealthCheckRequest(), timeout=20)
    for call in (ended, staying):
        assert await call.read() == health_pb2.HealthCheckResponse(status="SERVING")
    ended.cancel()
    labels = {
        "grpc_service": "grpc.health.v1.Health",
        "grpc_method": "Watch",
        "grpc_code": "CANCELLED",
    }
    count = partial(connection.registry.get_sample_value, "grpc_server_handled_total", labels)
    await until(lambda: bool(count()))
    await connection.server.set_serving(False)
    assert await staying.read() == health_pb2.HealthCheckResponse(status="NOT_SERVING")
    staying.cancel()


async def test_local_user_is_found_by_the_address_that_the_client_has_called() -> None:
    """Another user's connection to 127.0.0.1 can have the same source address and port."""

    async def user(_: bytes, context: Context) -> bytes:
        return str(user_of_call(context, Address("0.0.0.0", port))).encode()

    server = RpcServer(Address("127.0.0.2", 0), "--api", CallMetrics(CollectorRegistry()))
    server.add(add_functions, {"unary_unary": [user]})
    port = server.bind().port
    await server.start()
    try:
        async with channels.open_channel(str(server.address)) as channel:
            call: Any = channel.unary_unary("/test.Test/user")
            assert await call(b"", timeout=20) == b"%d" % os.geteuid()
    finally:
        await server.stop(0)
