"""Hostile rules, logs and manifests cost the agent's own process little."""

import contextlib
import stat
import tracemalloc
from pathlib import Path

import msgspec
import pytest

from prism_agent.api.step_files import find_in_stream
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.manifests import (
    choose_manifest,
    config_of_rootfs,
    digest_of,
    parse_config,
    parse_manifest,
)
from prism_agent.data.logs import drafts, segment
from prism_agent.data.logs.steps import StepRecord
from prism_agent.data.snapshots.filling import cost_of_filling
from prism_agent.data.snapshots.tree import Directory, File, Piece
from prism_agent.data.views.git_ignore import parse_rules
from prism_agent.data.views.lines import hunks
from prism_agent.data.workers.allowance import (
    SMALL_BYTES,
    SMALL_CPU_S,
    NeedsWorkerError,
    run_within,
)
from prism_agent.data.workers.runner import JobRunner
from prism_agent.linux import project_processes
from prism_contract.image_names import step_name
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from tests.unit.agent.data.costs import cheap
from tests.unit.agent.data.logs.builders import writer


@pytest.mark.parametrize("part", [b"[", b"[[:a", b"*a", b"a/", b"*/", b"**/a/", b"[a]", b"?"])
def test_the_worst_rules_of_git_are_interrupted(part: bytes) -> None:
    line = b"**/*" + part * (1000 // len(part)) + b"b\n"

    def match() -> None:
        for rule in parse_rules(line * 1000):
            rule.pattern.fullmatch(b"a/" * 2047)
            rule.pattern.fullmatch((b"a" * 255 + b"/") * 16)

    with cheap(), contextlib.suppress(NeedsWorkerError):
        run_within(SMALL_BYTES, SMALL_CPU_S, match)


def test_a_comparison_of_lines_is_interrupted() -> None:
    with pytest.raises(NeedsWorkerError):
        run_within(SMALL_BYTES, 0, lambda: [*hunks([b"a"] * 999, [b"b"] * 999)])


def test_a_file_with_many_tiny_pieces_is_large() -> None:
    pieces = tuple(Piece(8192 * it, 1, bytes(32), 1) for it in range(2000))
    top = Directory(File(stat.S_IFDIR), b"", {b"a": File(stat.S_IFREG, pieces=pieces)})
    assert cost_of_filling({b".": top}) > SMALL_BYTES


@pytest.mark.usefixtures("no_workers")
def test_a_small_log_with_large_records_is_compacted_in_a_worker(tmp_path: Path) -> None:
    log = writer(tmp_path / "source")
    record = msgspec.msgpack.encode(StepRecord(message=bytes(MIB // 2)))
    log.append_step("0", segment.Entry(0, 0, 0, 0, 0), record)
    drafts.compact(log, target := writer(tmp_path / "target"), b"", "red")
    assert len(target.entries("0")) == 1
    assert [it.project for it in project_processes.running()] == ["red"]


def test_a_step_of_a_long_history_is_found_in_a_worker(tmp_path: Path) -> None:
    log = writer(tmp_path / "log")
    for number in range(15_000):
        log.append_step(
            "0", segment.Entry(number, segment.HAS_FILES | segment.CHECKPOINT, 0, 0, 0), b"a"
        )
    runner = JobRunner("red")
    (entry,) = runner.call(find_in_stream, log, "0", step_name(generate_id("sb"), 7))
    assert entry.number == 7
    assert runner.worker is not None


def test_the_largest_manifests_take_little_time_and_memory() -> None:
    item = b'{"digest":"%s","size":1' % digest_of(b"").encode()
    many = b'{"manifests":[%s]}' % b",".join([item + b"}"] * 44_000)
    nested = b'{"manifests":[%s,"platform":{"a":[%s1]}}]}' % (item, b"[[]]," * 800_000)
    with cheap():
        assert choose_manifest(parse_manifest(many))
    tracemalloc.start()
    try:
        parse_manifest(nested)
        assert tracemalloc.get_traced_memory()[1] < 10 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("key", ["Env", "Cmd", "Entrypoint", "Volumes"])
def test_a_configuration_with_a_very_long_list_is_refused(key: str) -> None:
    items = dict.fromkeys(map(str, range(90_000)), 0) if key == "Volumes" else [""] * 340_000
    data = msgspec.json.encode(config_of_rootfs(digest_of(b"")) | {"config": {key: items}})
    with cheap(), pytest.raises(ImageUnusableError, match="4096"):
        parse_config("image", data)
