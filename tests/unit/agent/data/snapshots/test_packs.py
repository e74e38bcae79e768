"""Packs keep many steps in few blobs, and may come from a hostile node."""

from array import array
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from prism_agent.data.snapshots.packs import Files, PackedStep, Packer, read_steps, unpack

from prism_agent.data.chunks.blob import Index, blake3_digest
from prism_agent.data.chunks.store import ChunkStore, Draft
from tests.fuzz.targets.history_packs import CHUNK, store_pack


@pytest.fixture
def chunks(tmp_path: Path) -> ChunkStore:
    return ChunkStore(tmp_path / "chunks")


def store_layer(chunks: ChunkStore, *parts: bytes) -> str:
    draft = Draft(chunks)
    for each in parts:
        draft.add(each)
    chunks.keep(draft.directory, blob_id := draft.finish(draft.size_bytes))
    return blob_id


def keep_only(chunks: ChunkStore, kept: Iterable[str]) -> None:
    for blob_id in chunks.ids().difference(kept):
        chunks.remove(chunks.discard(blob_id))


def test_a_thousand_steps_stay_in_few_packs_and_each_gets_its_layers_back(chunks):
    packer, steps, contents, most = Packer(chunks, ()), [], {}, 0
    for number in range(1000):
        if number % 10 == 0:  # the others change no file
            lower, upper = (b"image", b"%d" % (number // 300)), (b"image", b"step %d" % number)
            contents |= (layers := {store_layer(chunks, *it): it for it in (lower, upper)})
        if number % 333 == 0:  # a new agent process
            packer = Packer(chunks, packer.packs)
        files = None if number % 7 == 3 else Files(tuple((each, 1) for each in layers))
        steps.append(PackedStep(number, b"%d" % number * 30, files))
        packer.add(steps[-1:], lambda _: None)
        most = max(most, len(packer.packs))
        if number % 10 == 9:
            keep_only(chunks, (each.blob for each in packer.packs))
    packs = [each.blob for each in packer.packs]
    assert most <= 8
    assert [*read_steps(chunks, packs, 0)] == steps
    assert [*read_steps(chunks, packs, 990)] == steps[990:]
    for files in {each.files for each in steps} - {None}:
        unpack(chunks, packs, files, lambda _: None)
        for blob in map(chunks.open, files.blobs):
            assert (blob.read(0), blob.read(1)) == contents[blob.id]


def index_of(chunk: bytes, size: int) -> bytes:
    return Index.encode(array("Q", [size]), bytes.fromhex(blake3_digest(chunk)), size, 0, b"")


def manifest(index: bytes, blob_id: str = "", size: int = 1, count: int = 1, holes: int = 0) -> Any:
    blob_id = blob_id or blake3_digest(index)
    return msgspec.msgpack.encode(
        [[[0, b"", [[[blob_id, size]] * count, False, holes]]], {blob_id: index}]
    )


GOOD = index_of(CHUNK, len(CHUNK))
HOSTILE = {
    "empty": b"",
    "cut": manifest(GOOD)[:-1],
    "other types": msgspec.msgpack.encode([[["0", 1, 2]], {}]),
    "no text": b"\x92\x90\x81\xa1\xff\xc4\x00",
    "deep": b"\x93\x90\x80" + b"\x91" * 200_000 + b"\x90",
    "a path as an id": manifest(GOOD, "../pool"),
    "the index of another layer": manifest(GOOD, "0" * 64),
    "no index": manifest(b"prism-b1"),
    "too many layers": manifest(GOOD, count=1000),
    "a negative size": manifest(GOOD, size=-1),
    "a huge size": manifest(GOOD, size=2**64 - 1),
    "huge holes": manifest(GOOD, holes=2**64 - 1),
    "a chunk of another size": manifest(index_of(CHUNK, 2)),
    "a chunk of another project": manifest(index_of(b"secret", 6)),
}


def unpack_first(chunks: ChunkStore, pack: str) -> None:
    unpack(chunks, [pack], next(read_steps(chunks, [pack], 0)).files, lambda _: None)


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_manifest_is_refused_and_harms_no_other_blob(chunks, name):
    other = chunks.open(store_layer(chunks, b"secret", CHUNK))
    with pytest.raises(OSError, match="a history is damaged"):
        unpack_first(chunks, store_pack(chunks, HOSTILE[name]))
    assert (other.read(0), other.read(1)) == (b"secret", CHUNK)
    unpack_first(chunks, store_pack(chunks, manifest(GOOD)))


def test_a_pack_that_has_lost_a_chunk_of_its_manifest_is_refused(chunks):
    pack = chunks.open(store_pack(chunks, manifest(GOOD)))
    Path(pack.path, pack.index.name(1)).unlink()
    with pytest.raises(OSError, match="lacks a chunk"):
        unpack_first(chunks, pack.id)
