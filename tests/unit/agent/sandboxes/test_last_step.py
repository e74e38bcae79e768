"""When a stop tells the leader that the history has all files of the disk."""

# ruff: noqa: SLF001

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from prism_agent.sandboxes.stop import StopHandler


@pytest.mark.parametrize(
    ("is_machine", "gap", "epoch"), [(False, None, 7), (True, None, None), (False, "full", None)]
)
async def test_a_machine_and_a_sandbox_with_a_gap_need_their_disks(
    is_machine: bool, gap: str | None, epoch: int | None
) -> None:
    state = MagicMock(is_machine=AsyncMock(return_value=is_machine))
    sandbox = Mock(message="", epoch=7, stop_is_failure=False, must_be_deleted=False)
    state.reconciler.sandboxes = {"sb": sandbox}
    writer = AsyncMock(has_ended=False, is_leaving=False, is_abandoned=False, gap=gap)
    history = AsyncMock(writer=writer, handle=Mock(record=Mock(sandbox_id="sb"), stored_epoch=None))
    await StopHandler(state, Mock(), Mock(), Mock())._end_history(history, delete=False)
    assert history.handle.stored_epoch == epoch
