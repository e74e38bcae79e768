"""The rules of the gate that its exploration does not reach (tests/sim/gate)."""

import pytest

from prism_agent.gate.ledger import AGE_MARGIN_MS, Ledger, recover
from prism_agent.gate.messages import describe, explain
from prism_agent.gate.model import (
    CALLS_KEPT_MAX,
    Attempt,
    Call,
    Checkpoint,
    Exposure,
    Finished,
    Loss,
    Refusal,
    Report,
    Role,
)

_SERVER = Loss(programs=("server",))
_LATER_MS = 10 * AGE_MARGIN_MS


def _after(loss: Loss, earlier: Ledger | None = None) -> Ledger:
    """Return the ledger of the next node. Its replica has the steps up to 9."""
    earlier = earlier or Ledger(Checkpoint(), 0, 0)
    return Ledger(recover(earlier.checkpoint(), [], loss, (10, 1010)), earlier.epoch + 1, 1010)


def _agent() -> Ledger:
    """Return a ledger whose command 1 has had the turns 5 and 6."""
    ledger = Ledger(Checkpoint(), 0, 4)
    ledger.begin(1, "agent", Exposure.NONE, is_retry=False)
    for number in (5, 6):
        ledger.step_added(number, 0, 0)
        ledger.turn_begins(number)
    return ledger


def _lost(ledger: Ledger, turn: int = 6, loss: Loss | None = None) -> Loss:
    return recover(ledger.checkpoint(), [], loss or Loss(), None, turn).unreported


@pytest.mark.parametrize("turn", [0, 4, 5, 6])
def test_an_agent_never_runs_again_and_resumes_only_from_a_turn_of_its_own(turn: int) -> None:
    loss = _lost(_agent(), turn)
    assert loss.has_call(1)
    assert loss.is_resumable(1) == (turn >= 5)
    assert not loss.is_resumable(2)


@pytest.mark.parametrize(
    "loss", [_SERVER, Loss(memory_files=("a",)), Loss(has_gap=True), Loss(has_connections=True)]
)
def test_an_agent_does_not_resume_if_more_is_lost(loss: Loss) -> None:
    assert not _lost(_agent(), loss=loss).is_resumable(1)
    assert not (_lost(_agent()) | loss).is_resumable(1)


@pytest.mark.parametrize("exposure", [Exposure.NETWORK, Exposure.SIGNAL, Exposure.BACKGROUND])
def test_an_agent_does_not_resume_after_another_exposure(exposure: Exposure) -> None:
    ledger = _agent()
    ledger.expose(1, exposure)
    ledger.turn_begins(7)
    assert not _lost(ledger, 7).is_resumable(1)


def test_an_agent_does_not_resume_if_a_second_command_is_lost() -> None:
    ledger = _agent()
    ledger.begin(2, "other", Exposure.NONE, is_retry=False)
    ledger.turn_begins(7)
    assert not _lost(ledger, 7).is_resumable(1)


def test_a_command_does_not_resume_from_a_turn_that_may_be_that_of_another() -> None:
    ledger = _agent()
    ledger.begin(2, "curl", Exposure.NONE, is_retry=False)
    ledger.turn_begins(7)
    ledger.drop(2)
    assert not _lost(ledger, 7).is_resumable(1)
    ledger.turn_begins(8)
    assert not _lost(ledger, 7).is_resumable(1)
    assert _lost(ledger, 8).is_resumable(1)


def test_an_agent_stays_resumable_after_a_second_recovery() -> None:
    start = recover(_agent().checkpoint(), [], Loss(), None, 6)
    assert _lost(Ledger(start, 1, 1010), 0).is_resumable(1)


def test_each_client_with_an_epoch_is_told_once() -> None:
    ledger = _after(_SERVER)
    assert ledger.admit(Attempt(epoch=0), 0) == Refusal(_SERVER, is_new=True)
    assert ledger.admit(Attempt(epoch=0), _LATER_MS) == Refusal(_SERVER)
    assert ledger.admit(Attempt(epoch=1, began_ms=0), 0) is None


@pytest.mark.parametrize("epoch", [None, 1])
def test_other_clients_are_told_if_their_call_began_before_the_report(epoch: int | None) -> None:
    ledger = _after(_SERVER)
    assert ledger.admit(Attempt(epoch=epoch), 0)
    assert ledger.admit(Attempt(epoch=epoch, began_ms=AGE_MARGIN_MS), _LATER_MS)
    assert ledger.admit(Attempt(epoch=epoch, began_ms=AGE_MARGIN_MS + 1), _LATER_MS) is None
    assert ledger.admit(Attempt(epoch=epoch), 0) is None


def test_a_probe_and_a_download_leave_the_report_to_another_call() -> None:
    ledger = _after(_SERVER)
    assert ledger.admit(Attempt(role=Role.PROBE), 0) is None
    assert ledger.admit(Attempt(role=Role.SILENT), 0) == Refusal(_SERVER)
    assert ledger.admit(Attempt(), 0) == Refusal(_SERVER, is_new=True)


def test_later_reports_do_not_hide_the_gap_of_the_first() -> None:
    ledger = None
    for loss in (Loss(has_gap=True), _SERVER, _SERVER, _SERVER):
        ledger = _after(loss, ledger)
        ledger.admit(Attempt(epoch=0), 0)
    assert "are there" not in describe(ledger.admit(Attempt(epoch=0), 0).loss)
    assert "are there" in describe(ledger.admit(Attempt(epoch=3), 0).loss)


def test_a_lost_call_never_runs_again_whatever_its_client_sends() -> None:
    first = Ledger(Checkpoint(), 0, 0)
    assert first.begin(7, "curl", Exposure.NETWORK, is_retry=False)
    ledger = _after(Loss(), first)
    assert ledger.admit(Attempt(), 0)
    assert "over the network" in explain(ledger.admit(Attempt(7, epoch=1), _LATER_MS), 7)


@pytest.mark.parametrize(("step", "is_lost"), [(9, False), (10, True), (1010, False), (1011, True)])
def test_a_durable_step_that_the_recovery_lacks_is_a_gap(step: int, *, is_lost: bool) -> None:
    ledger = _after(Loss(), _after(Loss()))
    refusal = Refusal(Loss(has_gap=True), is_new=True) if is_lost else None
    assert ledger.admit(Attempt(epoch=0, durable_step=step), 0) == refusal


def test_numbers_that_the_next_node_uses_are_not_skipped() -> None:
    ledger = _after(Loss())
    ledger.step_added(10, 0, 0)
    assert ledger.admit(Attempt(epoch=0, durable_step=10), 0) is None


def test_only_a_retry_that_is_older_than_an_evicted_key_may_have_run() -> None:
    ledger = Ledger(Checkpoint(), 0, 0)
    for key in range(1, CALLS_KEPT_MAX + 2):
        assert ledger.admit(Attempt(key, began_ms=_LATER_MS), 0) is None
        ledger.finish(Finished(key, key, _LATER_MS))
    assert ledger.admit(Attempt(1, began_ms=_LATER_MS), 0) == Refusal(Loss(), may_have_run=True)
    assert ledger.admit(Attempt(1, began_ms=2 * _LATER_MS), 0) is None
    assert ledger.admit(Attempt(1), 0) is None


def test_a_command_that_runs_alone_costs_no_checkpoint() -> None:
    ledger = Ledger(Checkpoint(), 0, 0)
    for key in (1, 2):
        assert not ledger.begin(key, "true", Exposure.NONE, is_retry=False)
        assert not ledger.step_added(key, key, 0)
        ledger.steps_stored(key)
        ledger.output(key)
    assert ledger.version == 0
    assert not ledger.calls


def test_a_forged_checkpoint_with_many_reports_blocks_no_call() -> None:
    ledger = Ledger(
        Checkpoint(unreported=_SERVER, reports=(Report(_SERVER, 1, 0, False),) * 3), 2, 0
    )
    assert ledger.admit(Attempt(), 0)
    assert ledger.admit(Attempt(), 0) is None


def test_a_call_that_a_full_loss_has_dropped_is_not_said_to_be_undone() -> None:
    full = Loss(calls=tuple(Call(it + 2, "", Exposure.NETWORK) for it in range(CALLS_KEPT_MAX)))
    loss = full | Loss(calls=(Call(1, "pay", Exposure.NETWORK),))
    assert "This call may have run" in explain(Refusal(loss, False, False), 1)
