"""What a recovery learns about calls from a log (docs/adr/0251)."""

from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from prism.agent.v1 import calls_pb2 as pb
from prism.history.v1 import history_pb2

from prism_agent.data.logs import segment
from prism_agent.data.logs.calls import CALLS_KEPT_MAX, find_calls
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.steps import StepRecord
from prism_agent.sandboxes.history.calls import CallTable, may_have_missed, now_ms
from prism_agent.sandboxes.history.losses import describe

_STREAM = "sb.0"


@pytest.fixture
def log(tmp_path: Path) -> LogWriter:
    made = LogWriter("log", Ed25519PrivateKey.generate(), LocalReplica(tmp_path / "log"))
    _append(made, segment.HAS_FILES | segment.HAS_CHANGES)
    return made


def _append(log: LogWriter, flags: int, call: int = 0) -> None:
    record = StepRecord(history_pb2.Step(argv=["sh", "-c", "make all"]).SerializeToString())
    entry = segment.Entry(len(log.entries(_STREAM)), flags, 0, now_ms(), 0, call=call)
    log.append_step(_STREAM, entry, msgspec.msgpack.encode(record))


def _recover(log: LogWriter, files_step: int) -> CallTable:
    earlier = pb.Calls(finished=[pb.FinishedCall(key=9)])
    calls = find_calls(log, _STREAM, log.entries(_STREAM), files_step, earlier)
    return CallTable(log.replica.directory, calls.SerializeToString())


def test_a_gap_is_a_loss_that_names_its_command(log: LogWriter) -> None:
    _append(log, segment.HAS_FILES, call=1)
    _append(log, 0, call=2)
    calls = _recover(log, files_step=1)
    assert {it.key: it.step for it in calls.finished.values()} == {9: 0, 1: 1}
    assert calls.must_report(0)
    calls.report(0, 1)
    assert "`make all` has run, but its changes are lost" in describe(calls.last_report.losses)
    assert "are there" not in describe(calls.last_report.losses)
    assert calls.failed == {2}
    assert not calls.must_report(0)


@pytest.mark.parametrize("changes", [0, segment.HAS_CHANGES])
def test_a_call_runs_again_unless_a_step_may_have_its_changes(
    log: LogWriter, tmp_path: Path, changes: int
) -> None:
    calls = CallTable(tmp_path, b"")
    calls.list(calls.begin(pb.OpenCall(key=1, first_step=1)))
    calls.write(log, _STREAM)
    _append(log, segment.HAS_FILES | changes, call=2)
    assert _recover(log, files_step=1).must_report(1) == bool(changes)
    _append(log, segment.HAS_FILES, call=1)
    assert not _recover(log, files_step=2).interrupted


def test_a_second_report_does_not_hide_the_gap_of_the_first(log: LogWriter) -> None:
    _append(log, 0, call=2)
    calls = _recover(log, files_step=0)
    for count in (1, 2, 3):
        calls.report(0, count)
    assert may_have_missed(calls.earlier_reports, 0, known=0, age_ms=None)
    assert not may_have_missed(calls.earlier_reports, 0, known=2, age_ms=None)
    text = describe(calls.last_report.losses, calls.earlier_reports.losses)
    assert "has lost changes" in text
    assert "are there" not in text


def test_only_a_retry_that_is_older_than_an_evicted_key_is_in_doubt(tmp_path: Path) -> None:
    calls = CallTable(tmp_path, b"")
    for key in range(1, CALLS_KEPT_MAX + 2):
        assert not calls.may_be_evicted(1, 900_000)
        calls.finish(pb.FinishedCall(key=key, step=key, time_ms=now_ms() - 600_000))
    assert [calls.may_be_evicted(1, it) for it in (None, 0, 900_000)] == [False, False, True]
    for key in range(1, CALLS_KEPT_MAX + 3):
        calls.report(key, 1)
    assert 1 not in calls.failed
    assert calls.may_be_evicted(1, 300_000)


def test_the_next_node_knows_that_keys_were_evicted(log: LogWriter) -> None:
    for key in range(10, CALLS_KEPT_MAX + 11):
        _append(log, segment.HAS_FILES, call=key)
    assert not _recover(log, CALLS_KEPT_MAX).may_be_evicted(1, 900_000)
    assert _recover(log, CALLS_KEPT_MAX + 1).may_be_evicted(10, 900_000)
