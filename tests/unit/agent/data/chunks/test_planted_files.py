"""Nothing that a helper puts into the chunk store hangs the agent, or prevents its start."""

import contextlib
import os
import stat
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from prism_agent.data.chunks.blob import blake3_digest, read_failure, record_read_failure
from prism_agent.data.chunks.files import remove_anything
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.content.store import ContentStore
from prism_contract.limits import GIB

CHUNK = blake3_digest(b"data")
PLACES = [
    "blobs",
    "blobs/ID",
    "blobs/ID/.THREAD",
    "blobs/ID/failure",
    "blobs/ID/first-reads",
    "blobs/ID/index",
    f"blobs/ID/{CHUNK}",
    f"blobs/ID/{CHUNK}.damaged",
    "blobs/\udcff\n",
    "fetcher.socket",
    "pool",
    f"pool/{CHUNK[:2]}",
    f"pool/{CHUNK[:2]}/{CHUNK}",
    f"pool/{CHUNK[:2]}/{CHUNK}.damaged",
    "tmp",
    "tmp/-\udcff",
    "tmp/draft/index",
    f"tmp/draft/{CHUNK}",
]


def fifo(path: Path) -> None:
    os.mkfifo(path)


def socket(path: Path) -> None:
    os.mknod(path, stat.S_IFSOCK | 0o600)


def huge(path: Path) -> None:
    path.touch()
    os.truncate(path, 1024 * GIB)


def deep(path: Path) -> None:
    path.mkdir()
    with contextlib.chdir(path):
        # Deeper than Python can recurse. That takes time, so other places get a small tree.
        for _ in range(1100 if path.parent.name == "tmp" else 2):
            os.mkdir("deep")
            os.chdir("deep")


def add(store: ChunkStore) -> str:
    draft = Draft(store)
    draft.add(b"data")
    store.keep(draft.directory, blob_id := draft.finish(draft.size_bytes))
    return blob_id


@pytest.mark.parametrize("place", PLACES, ids=lambda it: ascii(it.replace(CHUNK, "CHUNK"))[1:-1])
@pytest.mark.parametrize("plant", [fifo, socket, huge, deep])
async def test_the_store_starts_and_is_repaired(
    tmp_path: Path, place: str, plant: Callable[[Path], None], request: pytest.FixtureRequest
) -> None:
    request.addfinalizer(lambda: remove_anything(f"{tmp_path}/chunks"))  # too deep for pytest
    async with ContentStore(tmp_path) as content:
        blob = content.chunks.open(add(content.chunks))
    name = place.replace("ID", blob.id).replace("THREAD", str(threading.get_native_id()))
    remove_anything(str(path := tmp_path / "chunks" / name))
    path.parent.mkdir(exist_ok=True)
    plant(path)

    read_failure(blob.path)
    record_read_failure(blob.path, "why")
    blob.first_reads()
    assert blob.read(0) in (b"data", None)

    async with ContentStore(tmp_path) as content:
        store = content.chunks
        store.measure()
        assert store.used_bytes < GIB
        assert store.ids() <= {blob.id}
        with contextlib.suppress(FileNotFoundError):
            store.open(blob.id)
        store.add_index(blob.id, bytes(blob.index.data), [0])
        if not store.link_chunk(blob, 0):
            store.add_chunk(blob, 0, b"data")
        assert store.open(add(store)).read(0) == b"data"
        store.remove(store.discard(blob.id))
        assert not os.listdir(store.directory / "tmp")
