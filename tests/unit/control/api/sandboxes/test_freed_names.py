"""A sandbox that never started, or is being deleted, does not keep its name from a new one."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from prism_control.api.context import ApiContext
from prism_control.api.sandboxes.name_holders import free_names
from prism_control.api.waiter import SandboxWaiter
from prism_control.state.commands import Command
from prism_control.state.model import ObservedState, SandboxRow, SandboxState
from prism_control.state.results import Ok
from tests.unit.control.state.builders import Driver, create


async def try_name(driver: Driver, request_id: str = "") -> Any:
    """Create a sandbox with the name of the sandbox s1, and return the result."""

    async def submit(command: Command, _: int) -> Any:
        return driver.run_one(command)

    async def wait_deleted(row: SandboxRow, _: float) -> None:
        driver.report(ObservedState.DELETED, row.id)

    api = SimpleNamespace(machine=lambda: driver.machine, submit=submit)
    waiter = SimpleNamespace(wait_deleted=wait_deleted)
    command = create("s2", request_id, name="name-s1")
    await free_names(cast("ApiContext", api), cast("SandboxWaiter", waiter), [command], 0.0)
    return driver.run_one(command)


@pytest.mark.parametrize(
    ("state", "request_id", "holder"),
    [
        (SandboxState.FAILED, "", "s2"),
        (SandboxState.DELETING, "", "s2"),
        (SandboxState.FAILED, "rq-1", "s1"),  # a repeated request gets the sandbox that failed
        (SandboxState.READY, "", "s1"),
        (SandboxState.STOPPED, "", "s1"),
        (SandboxState.LOST, "", "s1"),
    ],
)
async def test_who_has_the_name(state: SandboxState, request_id: str, holder: str) -> None:
    driver = Driver()
    driver.create_in_state(state, request_id="rq-1")
    await try_name(driver, request_id)
    assert driver.sandbox("name-s1").id == holder


async def test_a_sandbox_with_files_keeps_its_name_after_a_failed_start() -> None:
    driver = Driver()
    driver.create_in_state(SandboxState.READY)
    driver.report(ObservedState.FAILED)
    assert not isinstance(await try_name(driver), Ok)
