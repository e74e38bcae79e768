"""Removal of expired sandboxes by the leader."""

from __future__ import annotations

from prism_control.scheduler.deadlines import Deadlines
from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from tests.rigs.state_builders import Driver, create


def test_a_pending_sandbox_is_due_at_its_ttl_and_a_placed_one_later():
    driver = Driver()
    driver.create_in_state(SandboxState.READY, "s1", ttl_ms=1000)
    driver.run(create("s2", ttl_ms=1000), create("s3"))
    deadlines = Deadlines(driver.machine.sandboxes())
    begin_ms = driver.now_ms
    assert deadlines.next_ms() == begin_ms + 1000
    assert deadlines.due(begin_ms + 999) is None
    assert deadlines.due(begin_ms + 1000) == c.ExpireSandboxes(("s2",))
    assert deadlines.due(begin_ms + 1000) is None
    assert deadlines.due(begin_ms + 11_000) == c.ExpireSandboxes(("s2", "s1"))


def test_many_sandboxes_expire_in_several_commands():
    driver = Driver()
    driver.run(*(create(f"s{k}", ttl_ms=1 + k) for k in range(2200)))
    deadlines = Deadlines(driver.machine.sandboxes())
    assert len(deadlines.due(driver.now_ms + 5000).sandbox_ids) == 1000
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(2199)))
    deadlines.observe(driver.events)
    assert deadlines.next_ms() == driver.now_ms + 2200
