"""What the writer of a sandbox reads on the event loop, and what it trusts workers with."""

# ruff: noqa: SLF001 - a whole writer needs a node

import errno
import math
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.data.logs import drafts
from prism_agent.data.logs.calls import latest_calls
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import HAS_FILES, Entry, Place
from prism_agent.data.workers import allowance
from prism_agent.data.workers.runner import JobRunner, WorkerLostError
from prism_agent.gate.model import CALLS_KEPT_MAX
from prism_agent.sandboxes.history import texts
from prism_agent.sandboxes.history.writer import StepWriter
from prism_agent.secret_store import SecretStore


def test_only_a_few_steps_of_a_long_stream_are_decoded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = LogWriter("log", Ed25519PrivateKey.generate(), LocalReplica(tmp_path / "log"))
    for it in range(1000):
        log.append_step("s", Entry(2 * it, HAS_FILES * (it < 9), 0, it, 0, call=it % 2 * it), b"")
    writer = Mock(stream=Mock(id="s"), open_log=lambda: log)
    monkeypatch.setattr(Entry, "_make", decode := Mock(wraps=Entry._make))
    StepWriter._continue_stream(writer)
    calls = latest_calls(log, "s", {3, 4})
    assert log.segments_for("s", 0) == 1
    assert decode.call_count < CALLS_KEPT_MAX + 50
    assert writer.next_number == 1999
    assert writer.appender.files_number == 16
    assert [it.key for it in calls] == [3, *range(999 - 2 * CALLS_KEPT_MAX, 1000, 2)]


async def test_a_step_confirms_no_guess_at_a_secret_for_hosts() -> None:
    writer = Mock()
    uses = [pb.SecretUse(name="key", hosts=["example.com"]), pb.SecretUse(name="plain")]
    writer.handle.spec = pb.SandboxSpec(secrets=uses)
    writer._node.secrets = secrets = SecretStore()
    secrets._values = {"key": "sk-12345678", "plain": "readable"}
    writer.appender.redactor = redactor = texts.Redactor()
    await StepWriter._learn_secrets(writer)
    assert redactor.is_complete
    assert redactor.text("readable sk-1…") == "*** sk-1…"


def test_output_is_read_again_after_the_loss_of_a_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    exec_ = Mock()
    exec_.open_ring().header.return_value = Mock(head=100_000, sequence=2)
    monkeypatch.setattr(JobRunner, "call", Mock(side_effect=[WorkerLostError(""), [(1, b"ok")]]))
    assert texts.read_output(exec_, 100, "red") == (b"ok", True)


def test_a_compaction_does_not_take_its_cancellation_for_lost_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(allowance, "_POLL_INTERVAL_S", 0)
    cancelled = Mock(side_effect=OSError(errno.ECANCELED, "cancelled"))
    copier = drafts._Copier(Mock(frames=cancelled), Mock(read_signed=lambda _: b""))
    frames = copier.read([(b"", Place(0, 0, 1))], 1)
    with pytest.raises(OSError, match="cancelled"):
        allowance.run_within(math.inf, 60, lambda: next(frames), cancelled)
