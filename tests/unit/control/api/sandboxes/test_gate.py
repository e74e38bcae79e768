"""Each call on a sandbox passes the gate, which holds it until the sandbox has a node again."""

import asyncio
import inspect
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from prism.direct.v1.direct_pb2 import CreateGrantRequest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import (
    DeadlineError,
    NodeUnreachableError,
    NotServedError,
    SandboxGoneError,
    WrongStateError,
)
from prism_contract.reasons import BY_SANDBOX
from prism_control.api.access.rules import ROLES
from prism_control.api.images.service import ImageServicer
from prism_control.api.sandboxes.grants import GrantServicer
from prism_control.api.sandboxes.kept_requests import KeptRequests
from prism_control.api.snapshots.files import SnapshotFileServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.calls.agent_calls import find_method
from prism_control.calls.gate import Gate, comes_back
from prism_control.calls.waiter import SandboxWaiter
from prism_control.node import services as _services  # noqa: F401  # loads the descriptors of all services
from prism_control.state import commands as c
from prism_control.state.histories import ResumeHistory
from prism_control.state.model import ObservedState
from prism_control.state.specs import OnNodeLoss
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create, register, reports
from tests.unit.control.state.histories import start

#: The methods and services that name a sandbox, but need neither its node nor its programs.
_NEED_NO_NODE = {
    "GetSandbox": "shows the transition",
    "WatchSandboxes": "shows the transition",
    "DeleteSandbox": "ends the transition",
    "UpdateSandbox": "changes the row, which the next node gets",
    "HistoryService": "reads the log, which outlives nodes",
    "GrantService": "sends the client to the gate if the sandbox does not run",
    "AccessService": "makes a ticket",
    "ListSnapshots": "reads the catalogue",
}
#: What a valid request needs beside the sandbox.
_FIELDS: dict[str, dict[str, Any]] = {
    "RestoreSandbox": {"snapshot": "a"},
    "CommitSandbox": {"image": "a:1"},
}
_RECOVERY = (
    c.LoseNode("n1", "i1", 0),
    c.AssignSandboxes((c.Placement("sb-1", 2, "n2"),)),
    ResumeHistory("sb-1", 2, (), -1, ""),
    reports(c.Report("sb-1", 2, ObservedState.READY, epoch=2), node_id="n2"),
)


def _must_pass(method: MethodDescriptor) -> bool:
    request = GetMessageClass(method.input_type)()
    is_exempt = {method.name, method.containing_service.name} & _NEED_NO_NODE.keys()
    return hasattr(getattr(request, "start", request), "sandbox") and not is_exempt


async def _each(*items: Any) -> AsyncIterator[Any]:
    for item in items:
        yield item


@pytest.fixture
def leader() -> Leader:
    """The restorable sandbox sb-1 runs on n1."""
    (leader := Leader()).run(register("n1"), register("n2"))
    start(leader, "sb-1")
    leader.agents["MeasureSandboxes"] = lambda *_: pb.MeasureSandboxesResponse()
    return leader


class HeldError(Exception):
    """The call has reached the gate's wait for the end of a transition."""


@pytest.mark.parametrize(
    "method", [*filter(_must_pass, map(find_method, sorted(ROLES)))], ids=lambda it: it.name
)
async def test_no_call_on_a_sandbox_bypasses_the_gate(
    leader: Leader, method: MethodDescriptor, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.run(_RECOVERY[0])
    monkeypatch.setattr(SandboxWaiter, "wait_arrived", Mock(side_effect=HeldError))
    services = {
        "SandboxService": leader.sandboxes,
        "ImageService": ImageServicer(leader.api, leader.quota, leader.copies),
        "SnapshotService": SnapshotServicer(leader.api, leader.quota, leader.copies.regions),
        "SnapshotFileService": SnapshotFileServicer(leader.api, leader.copies),
    }
    request: Any = GetMessageClass(method.input_type)(**_FIELDS.get(method.name, {}))
    getattr(request, "start", request).sandbox = "sb-1"
    context = SimpleNamespace(**vars(CALL), leave_encoded=Mock())
    handler = getattr(services[method.containing_service.name], method.name)
    call = handler(_each(request) if method.client_streaming else request, context)
    with pytest.raises(HeldError):
        await (anext(call) if inspect.isasyncgen(call) else call)


@pytest.mark.parametrize(
    "failure",
    [NodeUnreachableError(""), WrongStateError("it stops", metadata={"ended": "true"}), None],
    ids=["dead", "stopping", "frozen"],
)
async def test_a_call_without_an_answer_goes_to_the_next_node(
    leader: Leader, failure: Exception | None
) -> None:
    def answer(address: str, _request: Any) -> Any:
        if leader.sandbox("sb-1").epoch == 2:
            return address
        loop = asyncio.get_running_loop()
        loop.call_soon(leader.run, *_RECOVERY)
        if failure is not None:
            raise failure
        return loop.create_future()

    leader.agents["StatFile"] = answer
    address = await leader.sandboxes.StatFile(pb.StatFileRequest(sandbox="sb-1"), CALL)
    assert address == leader.machine.find_node("n2").address


async def test_a_call_is_repeated_until_the_node_has_reported_the_end_of_its_sandbox(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_control.calls.gate._REPORT_WAIT_S", 0)
    ended = WrongStateError("its lease has expired", metadata={"ended": "true"})
    leader.agents["StatFile"] = Mock(side_effect=[ended, b"found"])
    assert await leader.sandboxes.StatFile(pb.StatFileRequest(sandbox="sb-1"), CALL) == b"found"


@pytest.mark.parametrize("is_reported", [False, True])
async def test_a_call_is_repeated_if_its_sandbox_ends_before_its_start_is_reported(
    leader: Leader, monkeypatch: pytest.MonkeyPatch, is_reported: bool
) -> None:
    leader.run(create("sb-2", on_node_loss=OnNodeLoss.RESTORE, history_ms=1000))
    leader.place("sb-2")
    before = leader.sandbox("sb-2")
    if is_reported:
        report = c.Report("sb-2", 1, ObservedState.STOPPED, reason="LEASE_EXPIRED")
        asyncio.get_running_loop().call_soon(leader.run, reports(report))
    else:
        monkeypatch.setattr("prism_control.calls.gate._REPORT_WAIT_S", 0)
    cause = await Gate(leader.api, CALL).explain(before, SandboxGoneError("the sandbox ended"))
    assert comes_back(before, cause)
    assert (leader.sandbox("sb-2").epoch == 2) == is_reported


async def test_a_call_that_the_programs_hold_up_is_not_repeated(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_control.calls.gate._REPORT_WAIT_S", 0)
    leader.run(create("sb-2", on_node_loss=OnNodeLoss.RESTORE, history_ms=1000))
    leader.place("sb-2")
    silent = SandboxGoneError("its supervisor does not answer", metadata=BY_SANDBOX)
    assert await Gate(leader.api, CALL).explain(leader.sandbox("sb-2"), silent) is silent


async def test_a_call_without_a_deadline_waits_for_ten_minutes(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader.run(_RECOVERY[0])
    monkeypatch.setattr(SandboxWaiter, "wait_arrived", wait := Mock(side_effect=DeadlineError("")))
    with pytest.raises(DeadlineError):
        await Gate(leader.api, CALL).enter("sb-1")
    assert 590 < wait.call_args.args[1] - asyncio.get_running_loop().time() <= 600.1


async def test_calls_that_wait_for_a_silent_agent_share_their_probes(leader: Leader) -> None:
    leader.api.agents.get = Mock(return_value=leader.api.agents.get("", ""))
    probe = leader.agents["MeasureSandboxes"] = Mock(side_effect=NodeUnreachableError(""))
    context = SimpleNamespace(time_remaining=lambda: 0.3)
    for _ in range(100):
        with pytest.raises(NodeUnreachableError):
            await leader.sandboxes.StatFile(pb.StatFileRequest(sandbox="sb-1"), context)
    assert 0 < probe.call_count < 20


async def test_the_next_node_gets_all_of_an_upload_or_nothing() -> None:
    first = pb.WriteFileRequest()
    kept = KeptRequests(first, _each(b"1", b"2", bytes(300_000)))
    old = kept.read()
    assert [await anext(old), await anext(old)] == [first, b"1"]
    # gRPC still waits for the next message of the failed call.
    reading = asyncio.gather(anext(old), return_exceptions=True)
    await asyncio.sleep(0)
    assert kept.take_back()
    assert [it async for it in kept.read()] == [first, b"1", b"2", bytes(300_000)]
    assert isinstance((await reading)[0], asyncio.CancelledError)
    assert not kept.take_back()


@pytest.mark.parametrize("condition", [{"if_missing": True}, {"if_sha256": "0" * 64}])
async def test_no_conditional_write_reaches_an_agent_that_ignores_conditions(
    leader: Leader, condition: dict[str, Any]
) -> None:
    assert leader.machine.find_node("n1").version == "0.1.0"
    request = pb.WriteFileRequest(sandbox="sb-1", path="/f", **condition)
    context: Any = SimpleNamespace(**vars(CALL), leave_encoded=Mock())
    with pytest.raises(NotServedError, match="upgrade prism-agent"):
        await leader.sandboxes.WriteFile(_each(request), context)
    grants = GrantServicer(leader.api, None)
    grant = await grants.CreateGrant(CreateGrantRequest(sandbox="sb-1"), CALL)
    assert grant.node_id == "n1"
    assert not grant.secret
