"""Removal of expired sandboxes by the leader."""

from __future__ import annotations

from unittest.mock import Mock

from prism_control.scheduler.deadlines import Deadlines
from prism_control.state import commands as c
from prism_control.state.events import SandboxChanged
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


def test_a_sandbox_whose_ttl_was_removed_is_never_due():
    driver = Driver()
    driver.run(create("s1", ttl_ms=1000))
    deadlines = Deadlines(driver.machine.sandboxes())
    row = driver.run_one(c.UpdateSandbox("", b"", "s1", removes_ttl=True)).sandbox
    deadlines.observe([Mock(SandboxChanged, row=row)])
    assert deadlines.due(driver.now_ms + 60_000) is None
    # The leader may have proposed the removal already.
    driver.run(c.ExpireSandboxes(("s1",)), after_ms=60_000)
    assert driver.machine.sandbox_by_id("s1") == row


def test_many_sandboxes_expire_in_several_commands():
    driver = Driver()
    driver.run(*(create(f"s{k}", ttl_ms=1 + k) for k in range(2200)))
    deadlines = Deadlines(driver.machine.sandboxes())
    assert len(deadlines.due(driver.now_ms + 5000).sandbox_ids) == 1000
    driver.run(*(c.DeleteSandbox("", b"", f"s{k}") for k in range(2199)))
    deadlines.observe(driver.events)
    assert deadlines.next_ms() == driver.now_ms + 2200
