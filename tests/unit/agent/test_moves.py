"""The target of a move: it keeps what has arrived, and takes no more than the leader allows."""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.agent.v1 import agent_pb2

from prism_agent.cluster.moves import Moves
from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.disks import index_disk
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.disk import GUEST_MAGIC, create_empty
from prism_agent.data.disks.volumes import Volumes
from prism_agent.reconciler.model import Phase
from prism_contract.errors import WrongStateError
from prism_contract.limits import MIB
from tests import needs
from tests.unit.agent.data.chunks.senders import NEVER, Sender, make_disk
from tests.unit.agent.data.snapshots.builders import volume_with
from tests.unit.agent.sandboxes.node import SANDBOX, Node


@contextlib.asynccontextmanager
async def target(
    path: Path, blob: Blob | None = None
) -> AsyncIterator[tuple[Node, Moves, agent_pb2.ReceiveMoveRequest]]:
    """Return a node, and a request for a blob: by default a guest's disk of over 64 MiB."""
    sender = Sender(blob or make_disk(path / "offered", (0, GUEST_MAGIC)))
    request = agent_pb2.ReceiveMoveRequest(move_id="m")
    for key in (SANDBOX, "vol-1"):
        request.offer.disks[key].blob = sender.blob.id
    store = Mock(fetcher=Fetcher(ChunkStore(path / "chunks"), lambda _: ()))
    cluster = Mock(sources_of_move=lambda *_: [sender], find=lambda _: Mock(directories=()))
    async with Node(path).running() as node:
        stores = Volumes(path), store, Mock()
        moves = Moves(Mock(path=path), node.sandboxes, *stores, cluster, Mock())
        moves.update(["m"], ())
        yield node, moves, request


def add_sandbox(request: agent_pb2.ReceiveMoveRequest, disk_bytes: int) -> agent_pb2.Assignment:
    assignment = request.sandboxes.add(runtime="fake").assignment
    assignment.sandbox_id = SANDBOX
    assignment.desired = agent_pb2.DESIRED_STATE_STOPPED
    assignment.spec.limits.disk_bytes = disk_bytes
    return assignment


async def test_a_deadline_from_the_beginning_of_a_move_does_not_delete_the_sandbox(
    tmp_path: Path,
) -> None:
    async with target(tmp_path) as (node, moves, request):
        # Its owner has given it more time since.
        add_sandbox(request, 65 * MIB).expire_time.seconds = int(time.time()) - 1
        await moves.receive(request)
        await asyncio.sleep(0.01)  # the timer of a deadline that has passed comes before this one
        assert node.reconciler.sandboxes[SANDBOX].phase is Phase.STOPPED


async def test_a_source_cannot_send_a_disk_above_its_limit(tmp_path: Path) -> None:
    async with target(tmp_path) as (_, moves, request):
        add_sandbox(request, 64 * MIB)
        with pytest.raises(WrongStateError, match="larger than its limit"):
            await moves.receive(request)


@needs.root
async def test_a_source_cannot_send_a_volume_above_its_limit(tmp_path: Path) -> None:
    blob = volume_with(tmp_path / "offered", "head -c 17M /dev/zero > large")
    async with target(tmp_path, blob) as (_, moves, request):
        request.volume_bytes["vol-1"] = 16 * MIB
        with pytest.raises(WrongStateError, match="larger than its limit"):
            await moves.receive(request)


@needs.root
@pytest.mark.parametrize("is_volume", [False, True])
async def test_a_source_cannot_send_a_file_system(tmp_path: Path, is_volume: bool) -> None:
    create_empty(tmp_path / "ext4", 16 * MIB)
    async with target(tmp_path, index_disk(tmp_path / "ext4", NEVER)) as (node, moves, request):
        if is_volume:
            request.volume_bytes["vol-1"] = 16 * MIB
        else:
            add_sandbox(request, 16 * MIB)
        with pytest.raises(WrongStateError, match="the source sends wrong data"):
            await moves.receive(request)
        assert not node.reconciler.sandboxes
        assert not os.listdir(tmp_path / "moves")
        assert not Volumes(tmp_path).used_bytes()


async def test_the_memory_of_a_saved_sandbox_comes_on_top_of_its_disk(tmp_path: Path) -> None:
    async with target(tmp_path) as (node, moves, request):
        add_sandbox(request, 16 * MIB).resumes = True
        await moves.receive(request)
        assert SANDBOX in node.reconciler.sandboxes


@needs.root
async def test_a_late_removal_does_not_hit_a_volume_that_has_arrived_again(tmp_path: Path) -> None:
    async with target(tmp_path, volume_with(tmp_path / "offered", "true")) as (_, moves, request):
        volumes = Volumes(tmp_path)
        volumes.path("vol-1").parent.mkdir()
        volumes.path("vol-1").write_bytes(b"of a move that was cancelled")
        # The thread for the first list is still busy with a large file.
        first = volumes.rename_unlisted_for_removal(())
        second = volumes.rename_unlisted_for_removal(())
        volumes.remove(second)
        request.volume_bytes["vol-1"] = 65 * MIB
        await moves.receive(request)
        volumes.remove(first)
        assert [each.name for each in volumes.path("vol-1").parent.iterdir()] == ["vol-1"]
