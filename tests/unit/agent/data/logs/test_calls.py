"""What a recovery learns about calls from a log (docs/adr/0251)."""

from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from prism.agent.v1 import calls_pb2 as pb
from prism.history.v1 import history_pb2

from prism_agent.data.logs import segment
from prism_agent.data.logs.calls import append_checkpoint, find_calls, parse_checkpoint
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.steps import StepRecord
from prism_agent.gate.ledger import Ledger
from prism_agent.gate.messages import describe
from prism_agent.gate.model import (
    CALLS_KEPT_MAX,
    Attempt,
    Call,
    Checkpoint,
    Exposure,
    Finished,
    Loss,
)

_STREAM = "sb.0"
_NOW_MS = 1_000_000


@pytest.fixture
def log(tmp_path: Path) -> LogWriter:
    made = LogWriter("log", Ed25519PrivateKey.generate(), LocalReplica(tmp_path / "log"))
    _append(made, segment.HAS_FILES | segment.HAS_CHANGES)
    return made


def _append(log: LogWriter, flags: int, call: int = 0) -> None:
    record = StepRecord(history_pb2.Step(argv=["sh", "-c", "make all"]).SerializeToString())
    entry = segment.Entry(len(log.entries(_STREAM)), flags, 0, _NOW_MS, 0, call=call)
    log.append_step(_STREAM, entry, msgspec.msgpack.encode(record))


def _recover(log: LogWriter, files_step: int) -> Ledger:
    earlier = pb.Calls(checkpoint=msgspec.msgpack.encode(Checkpoint(finished=(Finished(9, 0, 0),))))
    calls = find_calls(log, _STREAM, log.entries(_STREAM), files_step, earlier)
    return Ledger(parse_checkpoint(calls.SerializeToString()), 1, 2000)


def test_a_gap_is_a_loss_that_names_its_command(log: LogWriter) -> None:
    _append(log, segment.HAS_FILES, call=1)
    _append(log, 0, call=2)
    ledger = _recover(log, files_step=1)
    assert {it.key: it.step for it in ledger.finished.values()} == {9: 0, 1: 1}
    text = describe(ledger.admit(Attempt(), 0).loss)
    assert "`make all` has run, but its changes are lost" in text
    assert "are there" not in text
    assert ledger.admit(Attempt(), 0) is None
    assert ledger.admit(Attempt(2), 0)


def test_an_exposed_call_is_lost_unless_the_log_has_its_step(log: LogWriter) -> None:
    running = Checkpoint(running=(Call(1, "", Exposure.OVERLAP),))
    append_checkpoint(log, _STREAM, msgspec.msgpack.encode(running), 0)
    assert _recover(log, files_step=0).admit(Attempt(), 0)
    _append(log, segment.HAS_FILES, call=1)
    assert _recover(log, files_step=1).admit(Attempt(), 0) is None


def test_the_programs_of_a_turn_are_no_loss_after_its_agent_has_ended(log: LogWriter) -> None:
    running = Checkpoint(running=(Call(1, "", Exposure.OVERLAP, first_turn=1),))
    append_checkpoint(log, _STREAM, msgspec.msgpack.encode(running), 0)
    step = history_pb2.Step(kind=history_pb2.STEP_KIND_TURN).SerializeToString()
    record = StepRecord(step, losses=msgspec.msgpack.encode(Loss(programs=("server",))))
    entry = segment.Entry(1, segment.HAS_FILES | segment.TURN, 0, _NOW_MS, 0)
    log.append_step(_STREAM, entry, msgspec.msgpack.encode(record))
    _append(log, segment.HAS_FILES, call=2)
    assert _recover(log, files_step=2).admit(Attempt(), 0).loss.programs == ("server",)
    _append(log, segment.HAS_FILES, call=1)
    assert _recover(log, files_step=3).admit(Attempt(), 0) is None


@pytest.mark.parametrize(
    "data", [b"garbage", b"\x81\xa1x" + b"\x91" * 500_000 + b"\0"], ids=["garbage", "nested"]
)
def test_a_checkpoint_that_cannot_be_read_is_a_loss(log: LogWriter, data: bytes) -> None:
    append_checkpoint(log, _STREAM, data, 0)
    assert _recover(log, files_step=0).admit(Attempt(), 0).loss.has_gap


def test_the_next_node_knows_that_keys_were_evicted(log: LogWriter) -> None:
    for key in range(10, CALLS_KEPT_MAX + 11):
        _append(log, segment.HAS_FILES, call=key)
    retry = Attempt(1, began_ms=_NOW_MS)
    assert _recover(log, CALLS_KEPT_MAX).admit(retry, 0).may_have_run is False
    assert _recover(log, CALLS_KEPT_MAX + 1).admit(retry, 0).may_have_run
