"""A data set can be larger than the space of a node, but no chunk goes that the node must keep."""

import asyncio
import contextlib
import errno
import os
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import grpc.aio
import pytest
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.data.chunks import mounts
from prism_agent.data.chunks import store as chunk_store
from prism_agent.data.content import loader
from prism_agent.data.images import data_sets, offers, retention
from prism_agent.data.images.image import Image
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.replicas.inventory import Inventory
from prism_contract.errors import NoLeaderError
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.image_builder import file, layer
from tests.rigs.stores import StoreSettings, open_images
from tests.rigs.waiting import until
from tests.unit.agent.data.images.nodes import Node, OtherNode, run_node
from tests.unit.agent.data.images.small_images import blobs, mounted, refused, stored_bytes
from tests.unit.agent.data.snapshots.builders import open_store

pytestmark = needs.mounted_layers

LIMIT_BYTES: Final = 16 * MIB
#: An object of 32 MiB.
LARGE = "@0123456789ab-1-0"
#: An object of 8 MiB.
SMALL = "@0123456789ab-2-0"
#: By object: the names of its files of 2 MiB.
NAMES: Final = {LARGE: "abcdefghijklmnop", SMALL: "awxy"}


def content(name: str) -> bytes:
    return random.Random(name).randbytes(2 * MIB)


async def requests_of(*requests: image_pb2.ImportImageRequest) -> AsyncIterator[Any]:
    for each in requests:
        yield each


class Leader(OtherNode):
    has_replica = True

    async def FindImage(self, request: Any, context: Any) -> image_pb2.FindImageResponse:
        found = await super().FindImage(request, context)
        found.has_replica = self.has_replica
        return found


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_store, "LATEST_CHUNKS", 8)
    monkeypatch.setattr(offers, "_READ_BYTES_MIN", 4 * MIB)
    monkeypatch.setattr(retention, "_REPLICA_CACHE_S", 0)
    monkeypatch.setattr(loader, "_COMPLETION_DELAY_S", 0.01)


@pytest.fixture
async def leader(tmp_path: Path) -> AsyncIterator[Leader]:
    """Return a node that has both data sets, and that also plays the leader."""
    async with open_images(tmp_path / "images", ImageSettings()) as store:
        for reference, names in NAMES.items():
            data = layer(file(name, content(name)) for name in names)
            first = image_pb2.ImportImageRequest(image=reference, data_set_bytes=len(data))
            await data_sets.receive(
                store, first, requests_of(image_pb2.ImportImageRequest(data=data))
            )
        server = grpc.aio.server()
        service = Leader(store, open_store(tmp_path / "s"), None, "o")
        image_pb2_grpc.add_ImageTransferServiceServicer_to_server(service, server)
        image_pb2_grpc.add_ChunkServiceServicer_to_server(service, server)
        service.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        yield service
        await server.stop(0)


@contextlib.asynccontextmanager
async def using_large(directory: Path, leader: Leader) -> AsyncIterator[tuple[Node, Image]]:
    used = set[str]()
    async with run_node(directory, leader, StoreSettings(disk_bytes=LIMIT_BYTES), used) as node:
        image = await node.cluster.pull(LARGE, lambda _: None)
        used.add(image.digest)
        yield node, image


async def check_files(image: Image, names: str) -> None:
    """Read files, and remove them from the page cache."""

    def check() -> None:
        with mounted(image) as (root,):
            for name in names:
                with (root / name).open("rb") as opened:
                    is_right = opened.read() == content(name)
                    os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert is_right

    await asyncio.to_thread(check)


def chunk_names(node: Node, image: Image) -> set[str]:
    return set(os.listdir(node.store.chunks.open(blobs(image)[0]).path))


async def test_data_set_that_is_twice_as_large_as_the_space_can_be_read_again_and_again(
    leader: Leader, tmp_path: Path
) -> None:
    async with using_large(tmp_path, leader) as (node, image):
        await check_files(image, NAMES[LARGE])
        assert node.received() == {"neighbour": 32}
        await check_files(image, "nop")  # the latest chunks have stayed
        assert node.received() == {"neighbour": 32}
        await check_files(image, "abc")
        assert node.received() == {"neighbour": 38}
        assert stored_bytes(tmp_path / "own") < LIMIT_BYTES + 4 * MIB
        with refused("IMAGE_DISK_FULL", "raise --store-disk"):
            await node.store.complete(image)
        assert Inventory(node.store, open_store(tmp_path / "n")).build().objects == {LARGE: True}
    async with using_large(tmp_path, leader) as (node, image):  # the next agent process
        await until(lambda: node.store.chunks.used_bytes > LIMIT_BYTES / 2)
        await check_files(image, "defghijk")


async def test_replica_keeps_all_its_chunks_also_those_that_it_shares(
    leader: Leader, tmp_path: Path
) -> None:
    async with using_large(tmp_path, leader) as (node, image):
        await check_files(image, "abcdefgh")
        replica = await node.cluster.pull(SMALL, lambda _: None)
        with node.store.keep(replica):
            # It takes the space of the large one, which is being read meanwhile.
            results = await asyncio.gather(
                node.store.complete(replica), check_files(image, "ijkl"), return_exceptions=True
            )
        assert list(results) == [None, None]
        await check_files(image, NAMES[LARGE])
        reported = Inventory(node.store, open_store(tmp_path / "n")).build().objects
        assert reported == {LARGE: True, SMALL: False}
        assert node.store.chunks.open(blobs(replica)[0]).missing() == []
        # A replica as small as this one could also stay because each blob keeps its latest chunks.
        assert await node.store.evictable_blobs() == {*blobs(image)}


async def test_chunks_stay_while_the_leader_knows_no_replica(
    leader: Leader, tmp_path: Path
) -> None:
    async with using_large(tmp_path, leader) as (node, image):
        await check_files(image, "abcdefghij")
        # Without an answer, the last one counts.
        leader.refusals = (NoLeaderError("election"),) * 1000
        await check_files(image, "kl")
        leader.refusals = ()
        leader.has_replica = False
        before = chunk_names(node, image)
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            await check_files(image, "mnop")
        assert before <= chunk_names(node, image)
        assert "more space" in node.store.read_failure_reason(image.digest, time.time(), 0)
        leader.has_replica = True
        await check_files(image, "mnop")


async def test_node_gets_only_what_is_read_and_keeps_the_metadata(
    leader: Leader, tmp_path: Path
) -> None:
    used = set[str]()
    async with run_node(tmp_path, leader, ImageSettings(), used) as node:
        image = await node.cluster.pull(SMALL, lambda _: None)
        used.add(image.digest)
        await check_files(image, "aw")
        assert not node.store.to_complete()
        # The count alone is not enough: a fetch in the background can begin later.
        assert node.store.record(image).is_on_demand
        assert node.received() == {"neighbour": 4}
        assert node.store.chunks.evict(blobs(image), LIMIT_BYTES)
        blob = node.store.chunks.open(blobs(image)[0])
        assert max(blob.missing()) < blob.index.content_chunks


@pytest.mark.parametrize("is_replica", [False, True])
async def test_kernel_reads_several_chunks_ahead_in_large_files_but_no_huge_page(
    leader: Leader, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_replica: bool
) -> None:
    monkeypatch.setattr(mounts, "_LARGE_FILE_BYTES", MIB)
    async with run_node(tmp_path, leader, ImageSettings(), set()) as node:
        image = await node.cluster.pull(SMALL, lambda _: None)
        if is_replica:
            await node.store.complete(image)

        def ahead_kib() -> int:
            with mounted(image) as (root,):
                device = os.minor(root.stat().st_dev)
                return int(Path(f"/sys/dev/block/7:{device}/queue/read_ahead_kb").read_text())

        assert 1024 <= await asyncio.to_thread(ahead_kib) < 2048
