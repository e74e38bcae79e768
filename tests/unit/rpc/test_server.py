"""RpcServer: error statuses, call metrics, limits and health checks over a real port."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_common.addresses import Address
from prism_common.errors import NoLeaderError, StartupError, WrongStateError
from prism_common.rpc import channels
from prism_common.rpc.status import RemoteError, from_rpc_error, to_status
from prism_daemon import caller
from prism_rpc.call_guard import CallMetrics
from prism_rpc.call_limiter import CallLimiter
from prism_rpc.server import RpcServer

SERVICE = "prism.cluster.v1.ClusterService"
Context = grpc.aio.ServicerContext[Any, Any]


class Servicer(cluster_pb2_grpc.ClusterServiceServicer):
    """Raises `error`, if it is set."""

    def __init__(self) -> None:
        self.error: BaseException | None = None
        self.entered = asyncio.Event()
        self.closed = asyncio.Event()
        #: Value of `caller.client` in each call.
        self.clients: list[str] = []
        self.identities: list[caller.Caller] = []

    async def GetCluster(
        self, request: cluster_pb2.GetClusterRequest, context: Context
    ) -> cluster_pb2.Cluster:
        self.clients.append(caller.client.get())
        self.identities.append(caller.identity.get())
        if self.error is not None:
            raise self.error
        return cluster_pb2.Cluster(id="c")

    async def Backup(
        self, request: cluster_pb2.BackupRequest, context: Context
    ) -> AsyncIterator[cluster_pb2.BackupResponse]:
        self.entered.set()
        try:
            yield cluster_pb2.BackupResponse(data=b"x")
            if self.error is not None:
                raise self.error
            await asyncio.Event().wait()
        finally:
            self.closed.set()

    async def ListPeers(
        self, request: cluster_pb2.ListPeersRequest, context: Context
    ) -> cluster_pb2.ListPeersResponse:
        await context.abort(grpc.StatusCode.DATA_LOSS, "aborted by the handler")

    async def AddPeer(  # type: ignore[override]  # returns encoded bytes
        self, request: cluster_pb2.AddPeerRequest, context: Context
    ) -> bytes:
        return cluster_pb2.Peer(id="p").SerializeToString()


class Connection:
    """A running server, its servicer and a client."""

    def __init__(self, server: RpcServer, servicer: Servicer, registry: CollectorRegistry) -> None:
        self.server = server
        self.servicer = servicer
        self.registry = registry
        self.channel = channels.open_channel(str(server.address))
        self.stub = cluster_pb2_grpc.ClusterServiceStub(self.channel)

    async def wait_counted(self, method: str, code: str) -> None:
        """Wait until a call is counted, which happens after the client has the response."""
        async with asyncio.timeout(30):
            while self.count(method, code) != 1:  # noqa: ASYNC110 - a counter has no event
                await asyncio.sleep(0.001)

    def count(self, method: str, code: str) -> float:
        labels = {"grpc_service": SERVICE, "grpc_method": method, "grpc_code": code}
        return self.registry.get_sample_value("grpc_server_handled_total", labels) or 0.0

    async def failure(self, error: BaseException) -> RemoteError:
        self.servicer.error = error
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await self.stub.GetCluster(cluster_pb2.GetClusterRequest(), timeout=30)
        return from_rpc_error(caught.value)


@pytest.fixture
async def connection() -> AsyncIterator[Connection]:
    registry = CollectorRegistry()
    servicer = Servicer()  # type: ignore[abstract]  # the others answer UNIMPLEMENTED
    server = RpcServer(Address("127.0.0.1", 0), "--api", CallMetrics(registry))
    server.add(cluster_pb2_grpc.add_ClusterServiceServicer_to_server, servicer)
    server.bind()
    await server.start()
    made = Connection(server, servicer, registry)
    yield made
    await made.channel.close()
    await server.stop(0)


async def test_successful_call_is_counted(connection: Connection) -> None:
    answer = await connection.stub.GetCluster(cluster_pb2.GetClusterRequest(), timeout=30)
    assert answer.id == "c"
    await connection.wait_counted("GetCluster", "OK")
    labels = {"grpc_service": SERVICE, "grpc_method": "GetCluster"}
    assert connection.registry.get_sample_value("grpc_server_handling_seconds_count", labels) == 1


async def test_response_that_is_already_encoded_is_sent_unchanged(connection: Connection) -> None:
    answer = await connection.stub.AddPeer(cluster_pb2.AddPeerRequest(), timeout=30)
    assert answer == cluster_pb2.Peer(id="p")


async def test_handler_knows_the_client_of_a_direct_and_of_a_forwarded_call(
    connection: Connection,
) -> None:
    request = cluster_pb2.GetClusterRequest()
    for metadata in ((), ((caller.ORIGIN, "ipv4:10.0.0.1:5"),), ((caller.ORIGIN, "x" * 500),)):
        await connection.stub.GetCluster(request, timeout=30, metadata=metadata)
    own, forwarded, long = connection.servicer.clients
    assert own.startswith("ipv4:127.0.0.1:")
    assert forwarded == "ipv4:10.0.0.1:5"
    assert long == "x" * 128
    assert caller.client.get() == ""  # empty outside of calls


async def test_handler_knows_the_project_of_a_call(connection: Connection) -> None:
    request = cluster_pb2.GetClusterRequest()
    for metadata in ((), ((caller.PROJECT, "web"),), ()):
        await connection.stub.GetCluster(request, timeout=30, metadata=metadata)
    assert [each.project for each in connection.servicer.identities] == ["", "web", ""]


@pytest.mark.parametrize(("sent", "is_kept"), [("trace-7/a:b", True), ("two words", False)])
async def test_unexpected_error_names_the_request_id(
    connection: Connection, sent: str, is_kept: bool, caplog: pytest.LogCaptureFixture
) -> None:
    connection.servicer.error = KeyError("secret")
    metadata = ((caller.REQUEST_ID, sent),)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await connection.stub.GetCluster(
            cluster_pb2.GetClusterRequest(), timeout=30, metadata=metadata
        )
    message = from_rpc_error(caught.value).message
    assert "request id" in message
    assert "secret" not in message
    assert (sent in message) is is_kept
    assert "internal error" in caplog.text


async def test_expected_error_keeps_its_details(connection: Connection) -> None:
    error = NoLeaderError("no leader", retry_after_s=0.5, metadata={"a": "b"})
    remote = await connection.failure(error)
    assert (remote.reason, remote.retry_after_s, remote.metadata) == ("NO_LEADER", 0.5, {"a": "b"})
    await connection.wait_counted("GetCluster", "UNAVAILABLE")


async def test_error_from_another_process_is_passed_on(connection: Connection) -> None:
    came = RemoteError(to_status(WrongStateError("there", reason="SANDBOX_PAUSED")))
    remote = await connection.failure(came)
    assert (remote.reason, remote.message) == ("SANDBOX_PAUSED", "there")


async def test_expected_error_inside_an_exception_group_is_returned(connection: Connection) -> None:
    group = BaseExceptionGroup(
        "g", [ValueError("noise"), ExceptionGroup("g", [WrongStateError("inner")])]
    )
    remote = await connection.failure(group)
    assert (remote.reason, remote.message) == ("WRONG_STATE", "inner")


async def test_timeout_error_becomes_deadline_exceeded(connection: Connection) -> None:
    assert (await connection.failure(TimeoutError())).reason == "DEADLINE_EXCEEDED"


async def test_call_that_a_service_does_not_have_is_unimplemented(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await connection.stub.RemovePeer(cluster_pb2.RemovePeerRequest(), timeout=20)
    error = from_rpc_error(caught.value)
    assert (error.status_code, error.reason) == (grpc.StatusCode.UNIMPLEMENTED, "NOT_SERVED")
    assert not caplog.records


async def test_unexpected_error_is_logged_and_its_text_is_not_sent(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR):
        remote = await connection.failure(ZeroDivisionError("secret"))
    assert remote.reason == "INTERNAL"
    assert remote.status_code is grpc.StatusCode.INTERNAL
    assert "secret" not in remote.message
    assert "ZeroDivisionError" in remote.message
    assert [record.exc_info is not None for record in caplog.records] == [True]
    await connection.wait_counted("GetCluster", "INTERNAL")


async def test_client_that_ends_a_stream_early_is_not_an_internal_error(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    client_has_gone = type("ExecuteBatchError", (Exception,), {})()
    connection.servicer.error = ExceptionGroup("a TaskGroup", [client_has_gone])
    with pytest.raises(grpc.aio.AioRpcError):
        async for _ in connection.stub.Backup(cluster_pb2.BackupRequest()):
            pass
    assert not [each for each in caplog.records if each.name.startswith("prism")]


async def test_abort_by_the_handler_is_counted_with_its_status(connection: Connection) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await connection.stub.ListPeers(cluster_pb2.ListPeersRequest(), timeout=30)
    assert caught.value.code() is grpc.StatusCode.DATA_LOSS
    await connection.wait_counted("ListPeers", "DATA_LOSS")


async def test_stream_error_has_details_and_follows_the_sent_responses(
    connection: Connection,
) -> None:
    connection.servicer.error = WrongStateError("in the middle")
    call = connection.stub.Backup(cluster_pb2.BackupRequest(), timeout=30)
    assert await call.read() == cluster_pb2.BackupResponse(data=b"x")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call.read()
    assert from_rpc_error(caught.value).reason == "WRONG_STATE"
    await connection.wait_counted("Backup", "FAILED_PRECONDITION")


async def test_cancelling_a_stream_closes_its_handler(connection: Connection) -> None:
    call = connection.stub.Backup(cluster_pb2.BackupRequest())
    await connection.servicer.entered.wait()
    await call.read()
    call.cancel()
    async with asyncio.timeout(30):
        await connection.servicer.closed.wait()
    await connection.wait_counted("Backup", "CANCELLED")


async def test_health_status_follows_set_serving(connection: Connection) -> None:
    stub: Any = health_pb2_grpc.HealthStub(connection.channel)
    for serving in (False, True):
        await connection.server.set_serving(serving)
        for name in ("", SERVICE):
            answer = await stub.Check(health_pb2.HealthCheckRequest(service=name), timeout=30)
            assert answer.status == (1 if serving else 2)


async def test_second_server_on_the_port_fails_and_names_the_flag(connection: Connection) -> None:
    second = RpcServer(connection.server.address, "--raft", CallMetrics(CollectorRegistry()))
    with pytest.raises(StartupError, match="--raft"):
        second.bind()


async def test_too_long_message_is_refused_and_the_next_call_works(connection: Connection) -> None:
    long = cluster_pb2.GetClusterRequest()
    long.MergeFromString(b"\x7a" + b"\x80\x80\x80\x03" + bytes(6 * 2**20))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await connection.stub.GetCluster(long, timeout=30)
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    await connection.stub.GetCluster(cluster_pb2.GetClusterRequest(), timeout=30)


async def test_pool_has_one_channel_per_address() -> None:
    pool = channels.ChannelPool()
    assert pool.get("127.0.0.1:1") is pool.get("127.0.0.1:1")
    assert pool.get("127.0.0.1:1") is not pool.get("127.0.0.1:2")
    await pool.close()


async def test_client_over_its_call_limit_is_refused_but_health_checks_work() -> None:
    registry = CollectorRegistry()
    servicer = Servicer()  # type: ignore[abstract]  # the others answer UNIMPLEMENTED
    server = RpcServer(
        Address("127.0.0.1", 0),
        "--api",
        CallMetrics(registry),
        limiter=CallLimiter(calls_per_client_max=0),
    )
    server.add(cluster_pb2_grpc.add_ClusterServiceServicer_to_server, servicer)
    server.bind()
    await server.start()
    async with channels.open_channel(str(server.address)) as channel:
        stub = cluster_pb2_grpc.ClusterServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stub.GetCluster(cluster_pb2.GetClusterRequest(), timeout=30)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        remote = from_rpc_error(caught.value)
        assert remote.reason == "TOO_MANY_CALLS"
        assert remote.retry_after_s
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in stub.Backup(cluster_pb2.BackupRequest(), timeout=30):
                pass
        assert from_rpc_error(caught.value).reason == "TOO_MANY_CALLS"
        # Otherwise a load balancer would treat a busy server as dead.
        health = health_pb2_grpc.HealthStub(channel)
        await health.Check(health_pb2.HealthCheckRequest(), timeout=30)
    await server.stop(0)


async def test_reflection_finds_methods(connection: Connection) -> None:
    stub: Any = reflection_pb2_grpc.ServerReflectionStub(connection.channel)
    name = f"{SERVICE}.GetCluster"

    async def first_file(symbol: str) -> str:
        request = reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol)
        async for answer in stub.ServerReflectionInfo(iter([request]), timeout=20):
            files = answer.file_descriptor_response.file_descriptor_proto
            return FileDescriptorProto.FromString(files[0]).name if files else ""
        return ""

    assert await first_file(SERVICE) == "prism/cluster/v1/cluster.proto"
    assert await first_file(name) == "prism/cluster/v1/cluster.proto"
    assert await first_file(f"{name}s") == ""
