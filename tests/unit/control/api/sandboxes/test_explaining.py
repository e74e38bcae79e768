"""What people are told about the place of a sandbox."""

from prism_control.api.sandboxes.explaining import explain
from prism_control.state import commands as c
from prism_control.state.model import ObservedState
from prism_control.state.nodes import EGRESS_LABEL, EGRESS_READY
from prism_control.state.specs import Egress, ResourceAmounts
from tests.rigs.state_builders import create, register
from tests.unit.control.scheduler.harness import Leader

SMALL = ResourceAmounts(1000, 10**12, 10**12, 100)


def told(leader: Leader, key: str) -> str:
    return "\n".join(explain(leader.driver.machine, leader.driver.sandbox(key)))


def test_a_waiting_sandbox_is_told_who_is_before_it_and_when_it_may_start():
    leader = Leader()
    leader.run(register(capacity=SMALL), *(create(f"s{k}") for k in range(4)))
    leader.step()
    leader.run(create("important", priority=1, cpu_millicores=1000), create("last"))
    leader.step(1000)
    text = told(leader, "last")
    assert text.startswith("Waiting for a node: 1 checked, 1 without enough free capacity.\n")
    assert "3 waiting sandboxes are more important or older." in text
    assert "start cannot be estimated" in text
    assert "Their programs have 30 seconds to end" in told(leader, "important")
    for key in ("s0", "s1"):
        leader.driver.run(c.DeleteSandbox("", b"", key, grace_ms=0), after_ms=60_000)
        leader.report(ObservedState.DELETED, key)
    assert "It may start in about 2 minutes, if" in told(leader, "last")


def test_a_running_sandbox_is_told_why_it_is_there():
    leader = Leader()
    ready = ((EGRESS_LABEL, EGRESS_READY), ("disk", "ssd"))
    leader.run(register("n1", labels=ready), register("n2"))
    leader.run(create("s", egress=Egress(), node_selector=(("disk", "ssd"),)), create("t"))
    leader.step()
    assert told(leader, "s") == "1 of 2 nodes can run it, because it needs the label disk=ssd."
    assert told(leader, "t").startswith("2 of 2 nodes can run it.\n")
