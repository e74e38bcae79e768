"""The kernel reads blobs through a real chunk server: the right data, with few requests."""

import contextlib
import errno
import os
import random
import re
import shutil
import subprocess
import time
from array import array
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import psutil
import pytest

from prism_agent.data.chunks import mounts
from prism_agent.data.chunks.blob import CHUNK_BYTES, FIRST_READS, Blob
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.images.layer_files import index_layer
from tests import needs
from tests.rigs.image_builder import file, layer

pytestmark = needs.mounted_layers

FILES: Final = {f"{number:04}": random.Random(number).randbytes(3000) for number in range(1000)}


@pytest.fixture
def store(tmp_path: Path) -> ChunkStore:
    return ChunkStore(tmp_path)


@pytest.fixture
def blob_mounts(store: ChunkStore) -> Iterator[mounts.BlobMounts]:
    made = mounts.BlobMounts(store)
    yield made
    made.close(is_needed=False)


@pytest.fixture(params=["this kernel", "before Linux 6.15"])
def kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param != "this kernel":
        monkeypatch.setattr(mounts, "copy_mount", Mock(side_effect=OSError(errno.EINVAL, "")))


@pytest.fixture
def small_files(store: ChunkStore) -> Blob:
    draft = Draft(store)
    archive = layer(file(*each) for each in FILES.items())
    blob_id = index_layer(draft, (each for each in [archive]), lambda _: None).blob
    store.keep(draft.directory, blob_id)
    Path(store.open(blob_id).path, FIRST_READS).touch()  # notes would count as answers
    return store.open(blob_id)


@contextlib.contextmanager
def mounted(blob_mounts: mounts.BlobMounts, blob: Blob) -> Iterator[Path]:
    mount = blob_mounts.open(blob.id)
    try:
        yield Path(f"/proc/self/fd/{mount}")
    finally:
        os.close(mount)


def servers(store: ChunkStore) -> list[psutil.Process]:
    found = [
        each
        for each in psutil.process_iter(["cmdline"])
        if str(store.directory) in (each.info["cmdline"] or ())
    ]
    assert found
    return found


def requests_to_read(store: ChunkStore, root: Path, names: list[str]) -> int:
    """Check some of the small files, and return how many answers the server has written."""
    processes = servers(store)
    before = sum(each.io_counters().write_count for each in processes)
    assert all((root / name).read_bytes() == FILES[name] for name in names)
    return sum(each.io_counters().write_count for each in processes) - before


@pytest.mark.usefixtures("kernel")
def test_small_files_of_a_complete_blob_need_few_requests_and_mounts_share_them(
    store: ChunkStore, blob_mounts: mounts.BlobMounts, small_files: Blob
) -> None:
    with mounted(blob_mounts, small_files) as first, mounted(blob_mounts, small_files) as second:
        assert requests_to_read(store, first, [*FILES]) < len(FILES) / 10
        assert first.stat().st_dev == second.stat().st_dev


@pytest.mark.usefixtures("kernel")
def test_kernel_reads_across_files_only_after_the_last_chunk_has_come(
    store: ChunkStore, blob_mounts: mounts.BlobMounts, small_files: Blob, tmp_path: Path
) -> None:
    last = Path(small_files.path, small_files.index.name(small_files.index.content_chunks - 1))
    shutil.move(last, tmp_path / "away")
    names = [*FILES]
    with mounted(blob_mounts, small_files) as early:
        assert requests_to_read(store, early, names[:100]) >= 100
        shutil.move(tmp_path / "away", last)
        blob_mounts.mark_complete(small_files.id)
        assert requests_to_read(store, early, names[100:]) < len(FILES) / 10
        with mounted(blob_mounts, small_files) as late:
            assert requests_to_read(store, late, names) < len(FILES) / 10


def drop_from_page_cache(blob: Blob) -> None:
    for path in Path(blob.path).iterdir():
        with path.open("rb") as chunk:
            os.fdatasync(chunk)
            os.posix_fadvise(chunk.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def test_large_file_that_is_read_from_the_disk_is_cached_only_once(store: ChunkStore) -> None:
    content = random.Random(1).randbytes(12 * 1024 * 1024 + 5)
    draft = Draft(store)
    archive = layer([file("large", content)])
    blob_id = index_layer(draft, (each for each in [archive]), lambda _: None).blob
    store.keep(draft.directory, blob_id)
    Path((blob := store.open(blob_id)).path, FIRST_READS).touch()
    drop_from_page_cache(blob)
    blob_mounts = mounts.BlobMounts(store)
    os.close(blob_mounts.open(blob.id, lambda _: False))
    with mounted(blob_mounts, blob) as root:
        is_same = (root / "large").read_bytes() == content
        assert os.major(root.stat().st_dev) == 7  # a loop device, and not the cache of the blob
    blob_mounts.close(is_needed=False)
    assert is_same
    if tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= (6, 5):
        command = ["fincore", "--bytes", "--noheadings", "--output=RES", *Path(blob.path).iterdir()]
        assert sum(map(int, subprocess.check_output(command).split())) < len(content) / 4


@pytest.mark.parametrize("has_notes", [False, True])
def test_extents_can_point_anywhere_into_the_chunks(
    store: ChunkStore, blob_mounts: mounts.BlobMounts, has_notes: bool
) -> None:
    chance = random.Random(1)
    draft = Draft(store)
    chunks = [chance.randbytes(chance.choice([1, 5000, 40_000, CHUNK_BYTES])) for _ in range(40)]
    for chunk in chunks:
        draft.add(chunk)
    stream = b"".join(chunks)
    expected = bytearray()
    extents = array("Q")
    for _ in range(200):
        expected += bytes(chance.choice([0, 0, 7, 4096, 600_000]))
        size = chance.choice([1, 4096, 33_000, 33_000, 700_000])
        start = chance.randrange(len(stream) - size)
        extents.extend((len(expected), start, size))
        expected += stream[start : start + size]
    expected += bytes(4096 + -len(expected) % 4096)
    blob_id = draft.finish(len(stream), len(expected), extents.tobytes())
    store.keep(draft.directory, blob_id)
    if has_notes:
        Path(store.open(blob_id).path, FIRST_READS).touch()
        drop_from_page_cache(store.open(blob_id))
    with open(blob_mounts.open_device(blob_id), "rb") as device:
        is_same = device.read() == expected
    assert is_same


def test_server_is_lost_as_soon_as_a_read_fails_because_it_was_killed(
    store: ChunkStore, blob_mounts: mounts.BlobMounts, small_files: Blob
) -> None:
    """Otherwise, a command that fails because of this read would get no reason."""

    def is_lost_after_failed_read(root: Path) -> bool:
        # The dying processes run only while this thread waits, as can happen on a busy node.
        cpu = [min(os.sched_getaffinity(0))]
        os.sched_setaffinity(0, cpu)
        with contextlib.suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        mounted_s = time.time()
        processes = servers(store)
        assert not blob_mounts.is_lost(mounted_s)
        for each in processes:
            for thread in each.threads():
                os.sched_setaffinity(thread.id, cpu)
        for each in processes:
            each.kill()
        with pytest.raises(OSError, match=r"Input/output error|not connected|connection abort"):
            (root / "0500").read_bytes()
        return blob_mounts.is_lost(mounted_s)

    with mounted(blob_mounts, small_files) as root, ThreadPoolExecutor(1) as thread:
        assert thread.submit(is_lost_after_failed_read, root).result()
