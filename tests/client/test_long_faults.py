"""A client waits for a long recovery, and keeps no connections that it has given up."""

import asyncio
import gc
import io
import itertools
import tarfile
import weakref
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc.aio
import pytest
from prism.image.v1 import image_pb2
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2, snapshot_pb2

from prism_client.aio import channels
from prism_client.aio.connection import Connection
from prism_client.aio.grading import take_submission
from prism_client.aio.operations.images import list_images, list_snapshots
from prism_client.aio.operations.snapshot_files import list_changes
from prism_client.aio.snapshot_files import AsyncDiff, AsyncSnapshotFiles
from prism_client.aio.stored import AsyncImages
from prism_client.aio.streams.execs import ExecStream
from prism_client.config import load_config
from prism_client.errors import ClientError
from prism_client.failures import to_typed
from prism_contract.causes import Condition
from prism_contract.errors import DeadlineError, NodeUnreachableError
from prism_contract.rpc import tls
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.status import RemoteError, to_status


@pytest.mark.parametrize("timeout_s", [0, 600])
async def test_a_diff_waits_for_a_recovery_until_the_timeout_of_its_client(timeout_s: int) -> None:
    late = Condition("a", "SCHEDULED", "NODE_LOST").explain(DeadlineError("a minute has passed"))
    errors = [to_typed(RemoteError(to_status(late)))]

    async def stream(*_: object, **__: object) -> AsyncIterator[files_pb2.ListChangesResponse]:
        if errors:
            raise errors.pop()
        yield files_pb2.ListChangesResponse()

    with nullcontext() if timeout_s else pytest.raises(DeadlineError):
        await list_changes(
            Mock(stream=stream, timeout_s=0, sandbox_timeout_s=timeout_s),
            files_pb2.ListChangesRequest(),
        )


@pytest.mark.parametrize(("given_s", "used_s"), [(None, 600), (20, 20)])
async def test_a_call_on_a_sandbox_has_ten_minutes_by_default(
    given_s: int | None, used_s: int
) -> None:
    connection = Connection(load_config("127.0.0.1:9", given_s))
    connection.route = AsyncMock()
    method = AsyncMock()
    await connection.call(lambda _: method, sandbox_pb2.StatFileRequest(sandbox="web"))
    assert method.call_args.kwargs["timeout"] == pytest.approx(used_s, abs=5)


async def test_a_command_that_was_killed_while_its_client_was_cut_off_has_no_result() -> None:
    killed = sandbox_pb2.ExecResponse(exit={"exit_code": 137, "reason": "DISCONNECTED"})
    stream = ExecStream(Mock(sandbox_timeout_s=600), "web", sandbox_pb2.ExecStart())
    stream._call = Mock(read=AsyncMock(return_value=killed))  # noqa: SLF001
    with pytest.raises(ClientError) as raised:
        await stream.receive()
    assert raised.value.origin == "cluster"


async def test_a_repeat_leaves_nothing_in_a_request_that_its_caller_uses_again() -> None:
    route = AsyncMock(side_effect=ClientError("the test needs only the request"))
    start = sandbox_pb2.ExecStart()
    stream = ExecStream(Mock(sandbox_timeout_s=600, route=route), "web", start)
    vars(stream).update(_run=1, _sequence=5, _must_repeat=True)
    with pytest.raises(ClientError):
        await stream.open()
    assert route.call_args.args[0].start.received.sequence == 5
    assert not start.HasField("received")


async def test_a_submission_and_a_file_are_read_again_if_their_stream_breaks_midway(
    tmp_path: Path,
) -> None:
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as writer:
        (entry := tarfile.TarInfo("a")).size = len(content := bytes(range(256)) * 8)
        writer.addfile(entry, io.BytesIO(content))
    data = archive.getvalue()
    breaks = itertools.cycle((True, False))
    added = files_pb2.Change(path="/w/a", type="CHANGE_TYPE_ADDED", file_type="FILE_TYPE_REGULAR")

    async def stream(_: object, request: object, **__: object) -> AsyncIterator[object]:
        is_broken = next(breaks)
        if isinstance(request, files_pb2.ListChangesRequest):
            yield files_pb2.ListChangesResponse(changes=[added, files_pb2.Change(path="/other")])
        else:
            yield files_pb2.ReadChangesResponse(data=data[:1000] if is_broken else data)
        if is_broken:
            raise to_typed(RemoteError(to_status(NodeUnreachableError("the agent restarts"))))

    connection = Mock(stream=stream, timeout_s=30, sandbox_timeout_s=600)
    task = snapshot_pb2.Snapshot(name="task")
    taken = await take_submission(
        connection=connection,
        sandbox="sb",
        since="task",
        paths=["/w"],
        exclude=[],
        limit=len(content),
        origin=task,
    )
    assert taken.files["/w/a"].data == content
    assert taken.ignored == ["/other"]
    assert await AsyncSnapshotFiles(connection, "task").read_bytes("/file") == data
    diff = AsyncDiff(connection, files_pb2.ListChangesRequest(), [])
    await diff.save(tmp_path / "a.tar")
    assert (tmp_path / "a.tar").read_bytes() == data


async def test_a_submission_excludes_a_path_with_brackets() -> None:
    paths = ["/w/[id]/test.ts", "/w/[slug].ts", "/w/main.ts"]

    async def stream(*_: object, **__: object) -> AsyncIterator[object]:
        changes = [files_pb2.Change(path=it, type="CHANGE_TYPE_REMOVED") for it in paths]
        yield files_pb2.ListChangesResponse(changes=changes)

    taken = await take_submission(
        connection=Mock(stream=stream, timeout_s=30, sandbox_timeout_s=600),
        sandbox="sb",
        since="task",
        paths=["/w"],
        exclude=["/w/[id]", "[slug].ts"],
        limit=1,
        origin=snapshot_pb2.Snapshot(name="task"),
    )
    assert taken.removed == ["/w/main.ts"]


async def test_a_channel_without_calls_closes_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(channels, "IDLE_TIMEOUT_MS", 1000)
    server = grpc.aio.server()
    channel = channels.open_channel(
        f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", None, ()
    )
    await server.start()
    try:
        with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
            await channel.unary_unary("/a/b")(b"", wait_for_ready=True)
        async with asyncio.timeout(60):
            while channel.get_state() is not grpc.ChannelConnectivity.IDLE:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    finally:
        await channel.close()
        await server.stop(None)


async def test_a_pool_drops_the_channel_of_an_old_certificate_and_its_calls_go_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def echo(requests: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    methods = {"b": grpc.stream_stream_rpc_method_handler(echo)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("a", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    pool = ChannelPool()
    await server.start()
    try:
        old = weakref.ref(pool.get(address))
        call = pool.get(address).stream_stream("/a/b")(wait_for_ready=True)
        await call.write(b"before")
        monkeypatch.setattr(tls, "current_certificate", Mock)
        monkeypatch.setattr("prism_contract.rpc.channels.open_channel", lambda *_: AsyncMock())
        pool.get(address)
        gc.collect()
        assert old() is None
        await call.write(b"after")
        await call.done_writing()
        assert [it async for it in call] == [b"before", b"after"]
    finally:
        await pool.close()
        await server.stop(None)


async def test_a_list_names_each_node_that_has_missed_one_of_its_pages() -> None:
    failure = image_pb2.NodeFailure(node_id="one")

    async def pages(*_: object) -> AsyncIterator[Mock]:
        for failures in ([failure], [failure], []):
            yield Mock(images=[], snapshots=[], failures=failures)

    assert await list_images(Mock(pages=pages)) == ([], [failure])
    assert await list_snapshots(Mock(pages=pages)) == ([], [failure])


async def test_the_removal_of_an_image_may_take_longer_than_other_calls() -> None:
    connection = Mock(timeout_s=30, call=AsyncMock(return_value=image_pb2.DeleteImageResponse()))
    await AsyncImages(connection).delete("app")
    _, _, timeout_s = connection.call.call_args.args
    assert timeout_s == 120
