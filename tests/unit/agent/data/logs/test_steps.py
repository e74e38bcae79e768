"""The cache of the trees of steps."""

import stat
from unittest.mock import Mock

import msgspec
import pytest

from prism_agent.data.logs import steps
from prism_agent.data.logs.segment import CHECKPOINT, Entry
from prism_agent.data.snapshots.layer_format import encode_manifest
from prism_agent.data.snapshots.tree import UPPERS, Change, Directory, File, memory_bytes_of

ROOT = min(UPPERS)
FILES = {b"%d" % number: File(stat.S_IFREG | 0o644) for number in range(100)}


def record(files: dict[bytes, File]) -> bytes:
    """Return a step that writes files into a directory."""
    properties = File(stat.S_IFDIR | 0o755)
    changes = [Change(ROOT, Directory(properties, b"", {}), False)]
    if files:
        changes.append(Change(ROOT + b"/a", Directory(properties, None, files), False))
    delta = msgspec.msgpack.encode(steps.Delta(encode_manifest(changes), b"", b""))
    return msgspec.msgpack.encode(steps.StepRecord(delta=delta))


@pytest.mark.parametrize(("changed", "kept"), [(FILES, 2), ({}, 4)])
def test_the_cache_counts_what_the_trees_of_a_checkpoint_do_not_share(
    monkeypatch: pytest.MonkeyPatch, changed: dict[bytes, File], kept: int
) -> None:
    log = Mock(records=lambda entries: [record(changed if it.number else FILES) for it in entries])
    entries = [Entry(number, 0 if number else CHECKPOINT, 0, 0, 0) for number in range(4)]
    checkpoint = steps.StepCheckpoint("", "", (), (), lists_all=True)
    all_steps = [steps.Step(log, entries[: count + 1], checkpoint) for count in range(4)]
    size_bytes = memory_bytes_of(steps.StepTrees(Mock()).files(all_steps[0]).tree)
    monkeypatch.setattr("prism_agent.data.logs.steps._CACHED_BYTES_MAX", size_bytes * 5 // 2)
    monkeypatch.setattr("prism_agent.data.logs.steps._CACHED_MAX", 16)
    trees = steps.StepTrees(Mock())
    first = [trees.files(step) for step in all_steps]
    is_kept = [trees.files(all_steps[at]) is first[at] for at in (3, 2, 1, 0)]
    assert sum(is_kept) == kept
