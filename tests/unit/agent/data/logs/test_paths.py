"""Patterns find changed paths, and a summary covers all of them in little space."""

import random
from fnmatch import fnmatchcase
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from prism.agent.v1 import steps_pb2
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.logs import segment
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.paths import append_paths, cover, has_match
from prism_agent.data.logs.steps import StepRecord
from prism_agent.data.logs.summaries import summarize
from prism_agent.sandboxes.history.pages import read_page
from tests.rigs.seeds import seeds
from tests.unit.agent.data.logs.builders import reader, writer

FILES = segment.HAS_FILES | segment.HAS_PATHS


def installed(top: str, count: int = 5000) -> list[bytes]:
    return sorted(f"{top}/p{it % 9}/m{it % 70}/{it}.py".encode() for it in range(count))


def append(log: LogWriter, stream: str, flags: int, paths: list[bytes], usage: int = 0) -> None:
    chunks, _ = append_paths(log, b"".join(it + b"\0" for it in paths))
    number = len(log.entries(stream))
    record = StepRecord(pb.Step(number=number).SerializeToString(), path_chunks=chunks)
    entry = segment.Entry(number, flags, 0, 0, 0, cpu_us=usage, peak_memory_bytes=usage)
    log.append_step(stream, entry, msgspec.msgpack.encode(record))


def test_a_pattern_matches_a_path_or_a_directory_above_it() -> None:
    choice = random.Random(0)
    for _ in range(5000):
        names = choice.choices(["a", "b", "ab", "aba"], k=choice.randint(1, 4))
        pattern = choice.choice("/*") + "".join(choice.choices("ab/*", k=choice.randint(0, 6)))
        above = ["".join(f"/{it}" for it in names[:end]) for end in range(len(names) + 1)]
        expected = any(fnmatchcase(it, pattern.rstrip("/")) for it in above)
        assert has_match(pattern, [above[-1].encode()]) == expected, (pattern, names)
    assert has_match("/[a]?", [b"/[a]?"])
    assert not has_match("/[a]?", [b"/ab"])
    assert not has_match("*a" * 500 + "*b", [b"/b" + b"a" * 4000])


@pytest.mark.parametrize("seed", seeds(range(40), quick=range(8)))
def test_a_cover_is_short_and_has_each_path_and_no_other(seed: int) -> None:
    choice = random.Random(seed)
    names = ["a", "a.b", "a0", "é" * 120, *map(str, range(choice.choice([0, 5, 200])))]
    count = choice.choice([0, 1, 100, 1000])
    paths = {"/" + "/".join(choice.choices(names, k=choice.randint(1, 9))) for _ in range(count)}
    items = cover(it.encode() for it in paths)
    assert len(items) <= 128
    assert len("".join(items).encode()) <= 8192
    directories = tuple(it for it in items if it.endswith("/"))
    for path in paths - {*items}:
        assert path.startswith(directories) or any(it.startswith(path + "/") for it in items)
    assert {*items} - {*directories} <= paths
    assert all(any(it.startswith(top) for it in paths) for top in directories)


def test_a_changed_test_stays_exact_beside_installed_packages() -> None:
    flat = [b"/tmp/a/b/%d" % it for it in range(126)]
    others = installed("/repo/.venv") + installed("/usr/lib", 2000) + flat
    assert {"/repo/tests/a.py", "/tmp/a/b/"} <= {*cover([*others, b"/repo/tests/a.py"])}
    assert cover(b"/a" * it for it in range(1, 2000)) == ["/a" * 1999]


def test_usage_comes_from_the_index_and_paths_from_all_steps(tmp_path: Path) -> None:
    log = writer(tmp_path)
    append(log, "a", segment.LACKED_DATA, [], usage=5)
    append(log, "a", FILES | segment.END, [*installed("/lib"), b"/z/test.py"], usage=2)
    append(log, "gap", FILES, [b"/one"])
    append(log, "gap", 0, [])
    append(log, "cut", FILES | segment.LACKS_PATHS, [b"/two"])
    log.commit()
    replica = reader(log.replica)
    streams = [steps_pb2.StreamRange(id=it) for it in ("a", "none", "gap", "cut")]
    request = steps_pb2.SummarizeLogRequest(streams=streams)
    with mock.patch("os.pread", side_effect=AssertionError):
        it = summarize(replica, request).streams[0]
    assert it.cpu_us == 7
    assert it.peak_memory_bytes == 5
    assert it.lacked_data
    assert it.has_ended
    request.with_paths = True
    request.changed = "*/test.py"
    found = summarize(replica, request).streams
    assert [(it.has_match, it.has_unknown_changes, it.changed_paths[-1:]) for it in found] == [
        (True, False, ["/z/test.py"]),
        (False, False, []),
        (False, True, ["/one"]),
        (False, True, ["/two"]),
    ]


def test_responses_fit_into_a_message_and_say_what_they_lack(tmp_path: Path) -> None:
    log = writer(tmp_path)
    top = "/" + "x" * 1000
    append(log, "few", FILES, installed(top, 8))
    streams = [steps_pb2.StreamRange(id="few")] * 2048
    request = steps_pb2.SummarizeLogRequest(streams=streams, with_paths=True)
    assert summarize(log, request).ByteSize() < 4_000_000
    for count in (2000, 2000, 5000):
        append(log, "s", FILES, installed(top, count))
    first, last = (
        read_page(
            log,
            steps_pb2.StreamRange(id="s"),
            pb.ListStepsRequest(page_size=9, all_paths=True, first_step=it),
        )
        for it in (0, 2)
    )
    assert [len(it.changed_paths) for it in first.steps] == [2000]
    assert first.next_page_token == "1"
    assert first.warning == ""
    assert last.ByteSize() < 4_000_000
    assert "step 2 has more changed paths" in last.warning


def test_a_full_page_still_warns_of_paths_that_were_not_recorded(tmp_path: Path) -> None:
    log = writer(tmp_path)
    append(log, "s", FILES | segment.LACKS_PATHS, installed("/" + "x" * 4000, 800))
    page = pb.ListStepsRequest(page_size=9, all_paths=True)
    warning = read_page(log, steps_pb2.StreamRange(id="s"), page).warning
    assert "step 0 has more changed paths" in warning
    assert "not all changed paths of step 0 were recorded" in warning
