"""A node answers for a sandbox only while no other node can have it."""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.cluster.lease import NodeLease
from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Desired, Phase, WantedSandbox
from prism_agent.sandboxes.fence import Fence, is_isolated
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.gate import OutputGate
from prism_agent.sandboxes.leases import Leases
from prism_agent.storage.record import Record
from prism_contract.errors import SandboxGoneError


@pytest.mark.parametrize("is_ours", [True, False])
async def test_after_the_lease_an_answer_waits_for_the_next_assignments(*, is_ours: bool) -> None:
    wanted = WantedSandbox("a", 1, Desired.RUNNING, spec=b"spec", reschedules=True)
    reconciler = Reconciler(1)
    reconciler.assign(1, [wanted], True)
    reconciler.started("a", "fake")
    leases = Leases({})
    fence = Fence(reconciler, leases)
    lease = NodeLease(Mock(), Mock(wraps=reconciler, renew_lease=leases.renew))
    # As in an agent that has stood still: only the clock knows that the lease is over.
    leases.renew(time.monotonic() - 1)
    answer = asyncio.gather(fence.confirm(Mock(record=reconciler.sandboxes["a"])))
    await asyncio.sleep(0)
    lease.begin(15, time.monotonic() - 16)

    lease.begin(15, time.monotonic())
    fence.changed.notify()
    for _ in range(5):
        await asyncio.sleep(0)
    assert not answer.done()

    reconciler.assign(2, [wanted] if is_ours else [], True)
    lease.confirm()
    fence.changed.notify()
    await asyncio.wait([answer])
    assert (
        answer.exception() is None if is_ours else isinstance(answer.exception(), SandboxGoneError)
    )


def restorable(**fields: Any) -> SandboxHandle:
    spec = sandbox_pb2.SandboxSpec(**{"on_node_loss": "ON_NODE_LOSS_RESTORE", **fields})
    record = Record(WantedSandbox("a", 1, Desired.RUNNING, reschedules=True), Phase.READY)
    return SandboxHandle(record, spec, Mock(), running=Mock())


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"image": "host", "network": {"mode": "NETWORK_MODE_NONE"}}, True),
        ({"on_node_loss": "ON_NODE_LOSS_RESCHEDULE"}, False),
        ({"network": {"mode": "NETWORK_MODE_EGRESS"}}, False),
        ({"network": {"private": {"name": "lan"}}}, False),
        ({"volumes": [{}]}, False),
        ({"devices": {"nvidia.com/gpu": 1}}, False),
        ({"downloads": "cache"}, False),
        ({"model": "https://example.com"}, False),
    ],
)
def test_only_a_restorable_sandbox_without_a_way_out_is_isolated(
    fields: dict[str, Any], *, expected: bool
) -> None:
    assert is_isolated(restorable(**fields)) is expected


def test_a_connection_or_a_reverse_forward_is_a_way_out_but_the_port_for_marks_is_not() -> None:
    handle = restorable(mark_port=1)
    handle.connections.listeners[1] = Mock()
    assert is_isolated(handle)
    handle.connections.listeners[2] = Mock()
    assert not is_isolated(handle)
    handle = restorable()
    handle.connections.forwards.add(Mock())
    assert not is_isolated(handle)


async def test_a_way_out_opens_only_when_the_node_has_a_lease() -> None:
    reconciler = Reconciler(1)
    fence = Fence(reconciler, Leases({}))
    reconciler.lease_expired(["a"])
    opening = asyncio.gather(fence.keep_isolated("a"))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not opening.done()
    reconciler.lease_regained()
    fence.changed.notify()
    await opening


@pytest.mark.parametrize("is_ours", [True, False])
async def test_a_sandbox_that_runs_on_shows_no_output_without_a_lease(
    tmp_path: Path, *, is_ours: bool
) -> None:
    handle = restorable()
    reconciler = Reconciler(1)
    reconciler.assign(1, [handle.record.wanted], True)
    reconciler.started("a", "fake")
    fence = Fence(reconciler, Leases({}))
    state = Mock(fence=fence, journal=Mock(directory=lambda _: tmp_path))
    writer = Mock(log=None, next_number=1, is_abandoned=False)
    gate = OutputGate(state, Mock(handle=handle, writer=writer))
    await gate.release_part(1)

    reconciler.lease_expired(["a"])
    output = asyncio.gather(gate.release_part(1), return_exceptions=True)
    for _ in range(5):
        await asyncio.sleep(0)
    assert not output.done()

    reconciler.assign(2, [handle.record.wanted] if is_ours else [], True)
    reconciler.lease_regained()
    fence.changed.notify()
    (error,) = await output
    assert error is None if is_ours else isinstance(error, SandboxGoneError)


def test_a_sandbox_that_runs_on_gets_its_lease_back_only_with_the_assignments() -> None:
    handle = restorable()
    handle.execs_or_none = execs = MagicMock()
    leases = Leases({"a": handle})
    leases.suspend([handle])
    leases.renew(time.monotonic() + 15)
    execs.link.set_lease.assert_called_once_with(0)
    leases.end_suspension()
    assert execs.link.set_lease.call_args.args[0] > 0


def test_the_next_agent_process_inherits_no_lease_whose_assignments_are_missing() -> None:
    data = Mock()
    data.state.lease_until_s = 1.0
    lease = NodeLease(data, Mock())
    lease.restore()
    lease.begin(15, time.monotonic())
    assert data.state.lease_until_s == 1.0
    lease.confirm()
    lease.renew(time.monotonic())
    assert data.state.lease_until_s > time.time()


def test_a_sandbox_keeps_its_lease_while_its_pause_waits() -> None:
    handle = Mock(record=Mock(phase=Phase.PAUSING))
    Leases({"a": handle}).renew(time.monotonic() + 15)
    handle.execs_or_none.link.set_lease.assert_called_once()


@pytest.mark.parametrize("left_s", [-1, 600])
def test_a_sandbox_gets_no_blame_for_an_end_just_before_a_late_renewal(left_s: int) -> None:
    leases = Leases({})
    leases.renew(time.monotonic() + left_s)
    leases.renew(time.monotonic() + 600)
    assert bool(leases.may_have_ended(Mock())) == (left_s < 0)
