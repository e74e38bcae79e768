"""Sandboxes that their node has found idle, and the commands that meet them."""

import pytest

from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState, is_asleep
from tests.rigs.state_builders import Driver, report, reports

WAKE = c.StartSandbox("", b"", "s1", only_if_idle=True)
STOP = c.StopSandbox("", b"", "s1")
PAUSE = c.PauseSandbox("", b"", "s1")


def idle(state: ObservedState) -> c.Command:
    return reports(report(state, reason="IDLE_TIMEOUT"))


@pytest.fixture
def driver() -> Driver:
    made = Driver()
    made.create_in_state(SandboxState.READY)
    return made


def test_concurrent_wakes_start_a_sandbox_once(driver: Driver) -> None:
    driver.run(idle(ObservedState.STOPPING), idle(ObservedState.STOPPED))
    assert is_asleep(driver.sandbox())
    driver.run(WAKE, WAKE, idle(ObservedState.STOPPED), WAKE)
    assert (driver.sandbox().state, driver.sandbox().epoch) == (SandboxState.STARTING, 2)


@pytest.mark.parametrize("position", range(3))
def test_a_stop_of_the_owner_wins_in_each_order(driver: Driver, position: int) -> None:
    commands = [idle(ObservedState.STOPPING), idle(ObservedState.STOPPED)]
    commands.insert(position, STOP)
    driver.run(*commands, idle(ObservedState.STOPPED), WAKE)
    assert (driver.sandbox().state, driver.sandbox().reason) == (SandboxState.STOPPED, "")


@pytest.mark.parametrize("position", range(2))
def test_a_pause_of_the_owner_wins_in_each_order(driver: Driver, position: int) -> None:
    commands = [idle(ObservedState.PAUSED)]
    commands.insert(position, PAUSE)
    driver.run(*commands, WAKE)
    row = driver.sandbox()
    assert (row.state, row.reason, row.resume_count) == (SandboxState.PAUSED, "", 0)
    assert not is_asleep(row)
