"""A command that fails after an outage has held it up is a fault of the cluster."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.guest.supervisor.protocol import Reason, State
from prism_client.aio.results import LeaseExpiredError, Result, check_cluster_faults
from prism_client.aio.rollouts import is_fault
from tests.unit.agent.sandboxes.execs.fakes import limited_exec


@pytest.mark.parametrize(
    ("exit_code", "ended", "killed", "reason"),
    [
        (0, Reason.NONE, False, ""),
        (124, Reason.NONE, False, "LEASE_EXPIRED"),
        (137, Reason.TIMEOUT, True, "LEASE_EXPIRED"),
        pytest.param(137, Reason.NONE, True, "", id="killed by its client"),
        (127, Reason.NOT_FOUND, False, "NOT_FOUND"),
    ],
)
def test_the_reason_of_a_command_that_was_held_up(
    tmp_path: Path, exit_code: int, ended: Reason, reason: str, *, killed: bool
) -> None:
    exec_ = limited_exec(tmp_path)
    exec_.record.held_up = True
    exec_.header = Mock(
        state=State.DRAINED, exit_code=exit_code, signal=0, reason=ended, killed=killed
    )
    status = exec_.exit()
    assert status is not None
    assert status.reason == reason


def test_a_command_needs_its_client_for_input_and_for_a_full_window(tmp_path: Path) -> None:
    exec_ = limited_exec(tmp_path)
    exec_.header = Mock(state=State.DRAINED, head=exec_.ring_bytes - 8)
    assert exec_.needs_client()
    exec_.window = 2 * exec_.ring_bytes
    assert not exec_.needs_client()
    exec_.record.stdin = True
    assert exec_.needs_client()


def test_a_rollout_repeats_after_such_a_command() -> None:
    with pytest.raises(LeaseExpiredError) as raised:
        check_cluster_faults(Result(124, reason="LEASE_EXPIRED"))
    assert is_fault(raised.value)
    assert raised.value.retry == "recreate"
