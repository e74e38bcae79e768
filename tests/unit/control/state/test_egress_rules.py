"""Additions to the network rules of a sandbox, and its first network."""

from typing import Any

import pytest

from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_control.state.nodes import RuntimeRow
from prism_control.state.results import Ok, RefusalKind
from prism_control.state.specs import Egress, EgressRow, PrivateNetwork, ResourceAmounts
from tests.rigs.state_builders import Driver, create, register

S = SandboxState


def names(*targets: str) -> Egress:
    return Egress(names=tuple(map(EgressRow, targets)))


def add(*targets: str) -> c.UpdateSandbox:
    return c.UpdateSandbox("", b"", "s1", added_egress=names(*targets))


def test_additions_follow_the_earlier_rules_and_have_the_limit_of_a_new_sandbox():
    driver = Driver()
    driver.run(create(egress=names("z.org")))
    driver.run(add("b.org", "b.org"), add("a.org", "z.org"))
    assert driver.sandbox("s1").spec.egress == names("z.org", "b.org", "a.org")
    full, refused = driver.run(add(*(f"n{n}.org" for n in range(29))), add("more.org"))
    assert type(full) is Ok
    assert refused.kind == RefusalKind.INVALID
    assert len(driver.sandbox("s1").spec.egress.names) == 32


@pytest.mark.parametrize(
    ("state", "status", "is_live", "spec", "error"),
    [
        (S.READY, "ready", True, {}, ""),
        (S.READY, "ready", False, {}, "prismctl stop name-s1"),
        (
            S.READY,
            "ready",
            False,
            {"private": PrivateNetwork("n", (), ResourceAmounts(0, 0, 0, 0))},
            "",
        ),
        (S.STOPPED, "ready", False, {}, ""),
        (S.STOPPED, "add --egress", True, {}, "add --egress"),
        (S.PENDING, "ready", True, {}, "it is PENDING"),
        (S.STOPPING_TO_QUEUE, "ready", True, {}, "it is STOPPING"),
        (S.QUEUED, "ready", True, {}, "it is QUEUED"),
        (S.READY, "ready", True, {"downloads": "cache"}, "prismctl stop name-s1"),
        (S.STOPPED, "ready", True, {"downloads": "replay:r"}, "replays"),
    ],
)
def test_a_first_network_needs_a_node_and_a_runtime_that_can_give_it(
    state: SandboxState, status: str, is_live: bool, spec: dict[str, Any], error: str
):
    driver = Driver()
    runtime = RuntimeRow("", True, capabilities=("live-network",) if is_live else ())
    driver.run(register(labels=(("prism/egress", status),), runtimes=(runtime,)))
    driver.create_in_state(state, **spec)
    result = driver.run_one(add("a.org"))
    assert error in result.message if error else isinstance(result, Ok)
    assert driver.sandbox("s1").spec.egress == (None if error else names("a.org"))
