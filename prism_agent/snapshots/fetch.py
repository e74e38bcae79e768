"""Gets snapshots from other nodes or regions, through the leader, or from the registry."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Final

import grpc
import grpc.aio
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_agent.images.fetches import Fetches
from prism_agent.images.pull import PullProgress
from prism_agent.runtime.rootfs.disk_copy import check_space
from prism_agent.snapshots.messages import from_proto
from prism_agent.snapshots.registry import SnapshotRegistry
from prism_agent.snapshots.snapshot import SnapshotError, plain_name
from prism_agent.snapshots.store import DISK, SnapshotStore, explain
from prism_common.errors import CopyInProgressError, NodeUnreachableError, PrismError
from prism_common.rpc.channels import open_channel
from prism_common.rpc.status import from_rpc_error, to_status
from prism_daemon.files import write_all

#: Attempts of a transfer whose connection breaks, and the time between them.
_ATTEMPTS: Final = 4
_RETRY_S: Final = 1.0
_UNAVAILABLE: Final = grpc.StatusCode.UNAVAILABLE.value[0]


class SnapshotFetcher:
    """Gets snapshots from other nodes.

    Args:
        store: Stores them.
        node_id: Id of this node.
        control: Returns the address of the leader; empty: there is no session now.
        registry: The registry with copies of the snapshots of lost nodes; None: there is none.
    """

    def __init__(
        self,
        store: SnapshotStore,
        node_id: str,
        control: Callable[[], str],
        registry: SnapshotRegistry | None = None,
    ) -> None:
        self._store = store
        self._node_id = node_id
        self._control = control
        self._registry = registry
        self._fetches = Fetches()

    async def fetch(self, name: str, on_progress: Callable[[PullProgress], None]) -> None:
        """Get a snapshot, unless this node has it.

        Raises:
            SnapshotError: It cannot be stored.
            PrismError: Neither a node nor the registry has it, or the connection breaks again and
                again.
        """
        await self._fetches.run(name, partial(self._fetch_with_retries, name), on_progress)

    async def _fetch_with_retries(
        self, name: str, on_progress: Callable[[PullProgress], None]
    ) -> None:
        for attempt in range(1, _ATTEMPTS + 1):
            if self._store.find(name):
                return
            failure: PrismError
            try:
                await self._fetch(name, on_progress)
                return
            except grpc.aio.AioRpcError as error:
                failure = from_rpc_error(error)
            except NodeUnreachableError as error:
                failure = error
            except OSError as error:
                failure = explain(name, error)
            if failure.reason == CopyInProgressError.reason:
                raise failure
            if to_status(failure).code != _UNAVAILABLE or attempt == _ATTEMPTS:
                async with self._fetches.turn():
                    if self._registry and await self._registry.fetch(name, on_progress):
                        return
                raise failure
            await asyncio.sleep(_RETRY_S)

    async def _fetch(self, name: str, on_progress: Callable[[PullProgress], None]) -> None:
        address = self._control()
        if not address:
            raise NodeUnreachableError("this node has no session with the control plane")
        channel = open_channel(address)
        try:
            request = snapshot_pb2.ReadSnapshotRequest(name=name, node_id=self._node_id)
            responses = aiter(
                snapshot_pb2_grpc.SnapshotTransferServiceStub(channel).ReadSnapshot(request)
            )
            first = await anext(responses, None)
            if first is None or first.snapshot.name != name:
                raise SnapshotError(
                    f"snapshot {plain_name(name)}: the control node sent something else"
                )
            snapshot = from_proto(first.snapshot, tuple(first.host_directories))
            cleanup = contextlib.ExitStack()
            try:
                async with self._fetches.turn(first.sender):
                    adding = self._store.add(snapshot)
                    draft = await asyncio.to_thread(cleanup.enter_context, adding)
                    check_space(draft, snapshot.data_bytes)
                    total_bytes = snapshot.data_bytes
                    async for done_bytes in _write(responses, draft / DISK, snapshot.disk_bytes):
                        on_progress(PullProgress(done_bytes, max(total_bytes, done_bytes)))
                    await asyncio.to_thread(self._store.complete, snapshot, draft)
            finally:
                await asyncio.to_thread(cleanup.close)
        finally:
            await channel.close()
        self._store.on_change()


async def _write(
    responses: AsyncIterator[snapshot_pb2.ReadSnapshotResponse], path: Path, size_bytes: int
) -> AsyncIterator[int]:
    """Write the parts of a disk to a new file; yield the number of bytes after each."""
    done_bytes = 0
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        os.ftruncate(file, size_bytes)
        async for part in responses:
            if not 0 <= part.offset <= size_bytes - len(part.data):
                raise SnapshotError("the control node sent data from behind the end of the disk")
            os.lseek(file, part.offset, os.SEEK_SET)
            await asyncio.to_thread(write_all, file, part.data)
            done_bytes += len(part.data)
            yield done_bytes
    finally:
        os.close(file)
