"""The files of snapshots, and what has changed in them or in a sandbox."""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any, Final

from prism.sandbox.v1.sandbox_pb2 import FileInfo
from prism.snapshot.v1 import files_pb2 as pb

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.links import Stubs
from prism_client.aio.operations.files import join_pages
from prism_client.aio.operations.timeouts import copy_timeout_s
from prism_client.arguments import check_text
from prism_client.errors import ClientError
from prism_contract.errors import PrismError
from prism_contract.limits import MIB

#: Size limit for a list of changes or a patch in memory, because a sandbox controls their size.
DIFF_BYTES_MAX: Final = 256 * MIB
#: Discards the responses so far, so that a broken stream can begin again.
Reset = Callable[[], object] | None


async def _stream(
    connection: Connection, method: Callable[[Stubs], Any], request: Any, reset: Reset = None
) -> AsyncGenerator[Any, None]:
    """Yield the responses of a call. Without `reset`, it is retried only before the first one."""
    reconnection = Reconnection(connection, on_sandbox=True)
    furthest = 0
    while True:
        received = 0
        # The node may first have to scan a sandbox, or to fetch a snapshot.
        responses: Any = connection.stream(
            method,
            request,
            idle_timeout_s=copy_timeout_s(connection),
            attempts=reconnection.attempts,
        )
        try:
            async with aclosing(responses):
                async for response in responses:
                    received += 1
                    if received > furthest:
                        furthest = received
                        reconnection.reset()  # a later outage gets its own timeout
                    yield response
            return
        except PrismError as error:
            if furthest and reset is None:
                raise
            await reconnection.wait(error)
            if reset is not None:
                reset()


async def list_changes(
    connection: Connection, request: pb.ListChangesRequest, limit: int = DIFF_BYTES_MAX
) -> pb.ListChangesResponse:
    """Return the paths that differ, as one response.

    Raises:
        ClientError: The list is larger than `limit` bytes; the reason is DIFF_TOO_LARGE.
    """
    merged = pb.ListChangesResponse()
    size = 0

    def reset() -> None:
        nonlocal merged, size
        merged = pb.ListChangesResponse()
        size = 0

    stream = _stream(connection, lambda stubs: stubs.snapshot_files.ListChanges, request, reset)
    async with aclosing(stream):
        async for response in stream:
            if (size := size + response.ByteSize()) > limit:
                text = "too many paths have changed: compare only one directory"
                raise ClientError(text, reason="DIFF_TOO_LARGE")
            merged.MergeFrom(response)
    return merged


def read_changes(
    connection: Connection, request: pb.ReadChangesRequest, reset: Reset = None
) -> AsyncGenerator[pb.ReadChangesResponse, None]:
    """Yield a patch or an archive in parts."""
    return _stream(connection, lambda stubs: stubs.snapshot_files.ReadChanges, request, reset)


def read_snapshot_file(
    connection: Connection, name: str, path: str, reset: Reset = None
) -> AsyncGenerator[Any, None]:
    """Yield the responses with the data of a file in a snapshot."""
    request = pb.ReadSnapshotFileRequest(snapshot=name, path=check_text("path", path))
    return _stream(connection, lambda stubs: stubs.snapshot_files.ReadSnapshotFile, request, reset)


async def list_snapshot_files(connection: Connection, name: str, path: str) -> list[FileInfo]:
    """Return the entries of a directory in a snapshot, in order of their names."""
    request = pb.ListSnapshotFilesRequest(snapshot=name, path=check_text("path", path))
    timeout_s = copy_timeout_s(connection)

    async def call(request: pb.ListSnapshotFilesRequest) -> Any:
        return await connection.call(
            lambda stubs: stubs.snapshot_files.ListSnapshotFiles, request, timeout_s
        )

    return await join_pages(call, request)


async def stat_snapshot_file(connection: Connection, name: str, path: str) -> FileInfo:
    """Return the attributes of a path in a snapshot."""
    request = pb.StatSnapshotFileRequest(snapshot=name, path=check_text("path", path))
    timeout_s = copy_timeout_s(connection)
    return await connection.call(
        lambda stubs: stubs.snapshot_files.StatSnapshotFile, request, timeout_s
    )
