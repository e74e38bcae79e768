"""Who is to blame if the supervisor does not start a command in time (docs/adr/0235)."""

import time
from unittest.mock import AsyncMock, Mock

import pytest

from prism_agent.sandboxes.execs.manager import ExecManager
from prism_contract.errors import SandboxGoneError


async def _wait(
    *,
    throttled_s: float = 0.5,
    age_s: float = 3600,
    held_up: bool = False,
    second_wait: type[Exception] | None = TimeoutError,
    not_received: bool = False,
) -> str:
    """Let the first wait for a start time out, and return who is blamed."""
    footprint = Mock(throttled_s=Mock(side_effect=[7.0, 7.0 + throttled_s]))
    waits = AsyncMock(side_effect=[TimeoutError, second_wait])
    execs = Mock(_wait_for_start=waits, _meter=Mock(footprint=footprint))
    record = Mock(start_time_s=time.time() - age_s, held_up=held_up)
    try:
        await vars(ExecManager)["_wait_for_supervisor"](
            execs, Mock(record=record, not_received=not_received), 0
        )
    except SandboxGoneError as error:
        return error.origin
    except TimeoutError:
        return "cluster"
    return "nobody"


@pytest.mark.parametrize(
    ("facts", "blamed"),
    [
        ({}, "sandbox"),
        ({"throttled_s": 0.1}, "cluster"),
        ({"age_s": -3600}, "cluster"),  # the agent has sent it late
        ({"held_up": True}, "cluster"),
        ({"second_wait": None}, "nobody"),
        ({"second_wait": None, "not_received": True}, "cluster"),
    ],
)
async def test_programs_are_blamed_only_if_nothing_else_has_delayed_a_command(
    facts: dict, blamed: str
) -> None:
    assert await _wait(**facts) == blamed
