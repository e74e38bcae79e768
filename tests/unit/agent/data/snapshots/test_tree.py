"""Layers as plain data. `tests/integration/test_exact_copies.py` compares them with the kernel."""

import os
import stat
import tracemalloc
from pathlib import Path

import msgspec
import pytest

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.snapshots import layer_format
from prism_agent.data.snapshots.filling import NewDisk, fill
from prism_agent.data.snapshots.saving import read_level
from prism_agent.data.snapshots.transfer import FilesBlob
from prism_agent.data.snapshots.tree import (
    WHITEOUT,
    Change,
    Directory,
    File,
    Piece,
    Tree,
    apply,
    changes_between,
)
from prism_contract.limits import MIB
from tests import needs
from tests.unit.agent.data.snapshots.builders import LINKED, PLAIN, ROOT, new

EMPTY = File(stat.S_IFREG)


def tree(*changes: Change) -> Tree:
    return apply({}, [new(b"", {}, b""), *changes])


def listed(old: Tree, later: Tree) -> dict[bytes, dict[bytes, File]]:
    changes = changes_between(old, later)
    assert changes is not None
    assert apply(old, changes).keys() == later.keys()
    return {each.path.removeprefix(ROOT): each.directory.files for each in changes}


def test_a_layer_has_only_the_changes_and_the_directories_above_them() -> None:
    same = new(b"/same", {b"f": EMPTY})
    old = new(b"/a", {b"kept": EMPTY, b"gone": EMPTY})
    later = tree(same, new(b"/a", {b"kept": EMPTY, b"added": EMPTY}))
    assert listed(tree(same, old), later) == {b"": {}, b"/a": {b"added": EMPTY, b"gone": WHITEOUT}}
    assert listed(later, later) == {}


def test_all_names_of_a_file_are_listed_when_one_is_removed() -> None:
    kept = new(b"/a", {b"one": LINKED, b"other": EMPTY})
    old = tree(kept, new(b"/b", {b"two": LINKED}))
    assert listed(old, tree(kept)) == {b"": {b"b": WHITEOUT}, b"/a": {b"one": LINKED}}


def test_only_the_lowest_layer_renames_a_directory_of_the_image() -> None:
    renamed = tree(new(b"/b", {}, origin=b"a"))
    assert changes_between(tree(new(b"/a", {}, origin=b"a")), renamed) is None
    assert changes_between({}, renamed)


@pytest.mark.parametrize(
    "change",
    [
        new(b"/..", {}),
        new(b"/a/b", {}),
        new(b"/a", {}, origin=b"../.."),
        new(b"/a", {b"../x": EMPTY}),
        new(b"/a", {b"device": File(stat.S_IFBLK | 0o666)}),
        new(b"/a", {b"f": File(stat.S_IFREG, attributes=((b"trusted.overlay.redirect", b"/"),))}),
        new(b"/a", {b"f": File(stat.S_IFREG, size=1, pieces=(Piece(0, 1, b"../../secret", 1),))}),
        new(b"/a", {b"f": File(stat.S_IFIFO, size=1, pieces=(Piece(0, 1, bytes(32), 1),))}),
        Change(b"spare", Directory(PLAIN, None, {}), is_new=True),
    ],
)
def test_a_layer_of_a_hostile_node_is_refused(change: Change) -> None:
    with pytest.raises(ValueError, match=r"a (file|directory) "):
        tree(change)


@needs.agent_rights
def test_a_link_in_a_layer_leads_nowhere_when_its_files_are_written(tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir(mode=0o700)
    link = File(stat.S_IFLNK | 0o777, uid=5, target=os.fsencode(outside))
    files = apply({}, [new(b"", {b"a": link, b"b": link}, b""), new(b"/a", {b"planted": EMPTY})])
    (tmp_path / "disk/0/upper").mkdir(parents=True)
    disk = os.open(tmp_path / "disk", os.O_RDONLY)
    try:
        fill(NewDisk(disk), files, lambda _: b"", lambda: None)
    finally:
        os.close(disk)
    assert os.listdir(outside) == []
    assert outside.stat().st_uid == 0
    assert outside.stat().st_mode & 0o777 == 0o700


def stored(chunks: ChunkStore, *frames: bytes) -> str:
    """Store a layer that has only a manifest, and return its id."""
    data = b"".join(len(it).to_bytes(8, "little") + it for it in frames)
    draft = Draft(chunks)
    data = len(data).to_bytes(8, "little") + data
    for start in range(0, len(data), CHUNK_BYTES):
        draft.add(data[start : start + CHUNK_BYTES])
    chunks.keep(draft.directory, blob_id := draft.finish(draft.size_bytes))
    return blob_id


def test_a_layer_must_have_the_chunks_of_its_files(tmp_path: Path) -> None:
    chunks = ChunkStore(tmp_path)
    file = File(stat.S_IFREG, size=1, pieces=(Piece(0, 1, bytes(32), 1),))
    with pytest.raises(OSError, match="lacks a chunk"):
        read_level(chunks, stored(chunks, msgspec.msgpack.encode([new(b"", {b"f": file})])), {})


def test_a_large_directory_and_a_large_file_go_on_in_the_next_frame(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(layer_format, "_FRAME_BYTES_MAX", 300)
    large = File(
        stat.S_IFREG, size=99, pieces=tuple(Piece(it, 1, bytes(32), 1) for it in range(99))
    )
    files = {b"%d" % number: EMPTY if number % 40 else large for number in range(99)}
    changes = [new(b"", {}), new(b"/a", files), new(b"/b", {b"0": large}), new(b"/c", files)]
    assert (
        layer_format.read_manifest(FilesBlob(Path(), *layer_format.encode_files(changes)))
        == changes
    )


@pytest.mark.parametrize("frames", [1, 100])
def test_a_hostile_manifest_is_refused_before_it_is_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frames: int
) -> None:
    """Each of these files has 7 bytes. All of them would take over 50 MiB."""
    monkeypatch.setattr(layer_format, "MEMORY_BYTES_MAX", 4 * MIB)
    chunks = ChunkStore(tmp_path)
    files = {it.to_bytes(3): [0] for it in range(400_000 // frames)}
    paths = (b"%d" % number for number in range(frames))
    blob_id = stored(
        chunks, *(msgspec.msgpack.encode([[it, [[0], None, files], True]]) for it in paths)
    )
    tracemalloc.start()
    try:
        with pytest.raises(OSError, match=r"too large|too many files"):
            read_level(chunks, blob_id, {})
        assert tracemalloc.get_traced_memory()[1] < 8 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(("size_mib", "count"), [(1, 64), (100, 2), (257, 0)])
def test_a_start_copies_only_the_databases_that_fit_into_its_limits(
    size_mib: int, count: int
) -> None:
    piece = Piece(0, size_mib * MIB, bytes(32), size_mib * MIB)
    file = File(stat.S_IFREG, size=piece.size, pieces=(piece,), is_database=True)
    tree = {ROOT: Directory(PLAIN, b"", {b"%d" % it: file for it in range(70)})}
    assert b"".join(layer_format.encode([], tree).new).count(b"database-") == count
