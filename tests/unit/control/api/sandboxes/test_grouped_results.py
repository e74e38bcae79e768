"""A create or a delete in a group gets the same answer as from the ordinary handler."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from unittest.mock import AsyncMock, Mock

import pytest
from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1.sandbox_pb2_grpc import add_SandboxServiceServicer_to_server

from prism_contract.errors import OverloadedError
from prism_contract.limits import CALL_BYTES_PER_CLIENT_MAX, GIB
from prism_contract.rpc.status import FAILURE_KEY, failure_from_metadata, to_status
from prism_control.api.sandboxes import groups
from prism_control.batching.admission import AdmissionControl
from prism_control.calls.waiter import SandboxWaiter
from prism_control.state.commands import Command
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.results import Result
from prism_control.state.specs import ResourceAmounts
from prism_daemon_base import caller
from prism_daemon_base.caller import Caller
from prism_daemon_base.grpc_server import headers
from prism_daemon_base.grpc_server.call_starter import STARTS_PER_TURN
from prism_daemon_base.grpc_server.relay import frames
from prism_daemon_base.grpc_server.relay import groups as relay_groups
from prism_daemon_base.grpc_server.relay.groups import GroupedCall, GroupIdentity
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.leader import CALL, Leader
from tests.rigs.rpc_servers import serving
from tests.rigs.state_builders import register

PEER = "ipv4:127.0.0.1:1"
OVERLOADED = OverloadedError("too many creates")


class GroupLeader(Leader):
    """Gets calls as from a follower. The test commits their commands."""

    def attach(self, server: RpcServer) -> None:
        self._submitted = asyncio.Queue[tuple[Command, asyncio.Future[Result]]]()
        self._sent = asyncio.Queue[frames.ToFrontEnd]()
        server.groups.identify = lambda *_: GroupIdentity(Caller(), lambda _: None)
        server.groups.methods = self.sandboxes.group_methods(self._submit_each)
        self.server = server
        self.groups = server.groups
        self.back_end = server.open_back_end(self._sent.put_nowait, lambda: 0)
        self.back_end.open_for_peer(PEER, {})

    def _submit_each(
        self, group: Sequence[tuple[Command, int, str]]
    ) -> list[asyncio.Future[Result]]:
        results = [asyncio.Future[Result]() for _ in group]
        for (command, _, _), result in zip(group, results, strict=True):
            self._submitted.put_nowait((command, result))
        return results

    def begin(self, request: Message, number: int = 1) -> None:
        name = request.DESCRIPTOR.name.removesuffix("Request")
        path = f"/prism.sandbox.v1.SandboxService/{name}"
        data = request.SerializeToString()
        self.back_end.receive(frames.Begin(number, 0, path, (), None, data, is_complete=True))

    async def commit_next(self) -> float:
        """Commit a command, and return the loop time at which that began."""
        command, result = await self._submitted.get()
        now_s = asyncio.get_running_loop().time()
        result.set_result(self.run_one(command))
        return now_s

    async def response(self) -> bytes:
        frame = await self._sent.get()
        assert isinstance(frame, frames.Write)
        return frame.message

    async def reason(self) -> str:
        frame = await self._sent.get()
        assert isinstance(frame, frames.Finish)
        status = headers.parse_status(frame.trailers)
        assert status is not None
        error = failure_from_metadata([(FAILURE_KEY, status.metadata[0][1])])
        assert error is not None
        return error.reason


@pytest.fixture
async def leader() -> AsyncIterator[GroupLeader]:
    leader = GroupLeader()
    async with serving(add_SandboxServiceServicer_to_server, leader.sandboxes) as server:
        leader.attach(server)
        yield leader
        leader.back_end.close()


@pytest.mark.parametrize("wait", [False, True])
async def test_a_repeated_delete_gets_the_same_row(leader: GroupLeader, wait: bool) -> None:
    leader.create_in_state(SandboxState.READY)
    request = pb.DeleteSandboxRequest(sandbox="s1", request_id="again")
    await leader.sandboxes.DeleteSandbox(request, CALL)
    leader.report(ObservedState.DELETED)
    request.wait = wait
    leader.begin(request)
    await leader.commit_next()
    assert await leader.response() == await leader.sandboxes.DeleteSandbox(request, CALL)


async def test_a_slow_commit_does_not_shorten_the_wait_for_the_start(
    leader: GroupLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups, "_WAIT_MAX_S", 0.2)
    monkeypatch.setattr(SandboxWaiter, "wait_started", wait_started := AsyncMock())
    leader.run(register(capacity=ResourceAmounts(64_000, 64 * GIB, 1024 * GIB, 8)))
    leader.begin(pb.CreateSandboxRequest(name="web", wait_until=pb.WAIT_UNTIL_STARTED))
    await asyncio.sleep(0.05)  # a slow commit
    committed_s = await leader.commit_next()
    leader.place(leader.sandbox("web").id)
    assert pb.Sandbox.FromString(await leader.response()).state == pb.SANDBOX_STATE_SCHEDULED
    since_s = wait_started.call_args.args[2]
    assert since_s is None or since_s >= committed_s


async def test_cancelled_calls_keep_no_requests_while_their_group_waits(
    leader: GroupLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No limit counts them any more."""
    arrived = asyncio.Future[list[GroupedCall]]()
    admitted = asyncio.Future[bool]()
    path = "/prism.sandbox.v1.SandboxService/CreateSandbox"
    method = leader.groups.methods[path]

    async def serve_all(calls: list[GroupedCall]) -> None:
        arrived.set_result(calls)
        await method.serve_all(calls)

    leader.groups.methods[path] = method._replace(serve_all=serve_all)
    monkeypatch.setattr(leader.api.admission, "admit_group", lambda *_: admitted)
    leader.begin(pb.CreateSandboxRequest(name="cancelled"), 1)
    leader.begin(pb.CreateSandboxRequest(name="kept"), 2)
    cancelled, _ = await arrived
    leader.back_end.receive(frames.Cancel(1))
    assert not cancelled.data
    assert cancelled.message is None
    admitted.set_result(True)
    await leader.commit_next()
    assert pb.Sandbox.FromString(await leader.response()).name == "kept"
    assert leader.machine.sandbox_count == 1


@pytest.mark.parametrize("reason", ["OVERLOADED", "TOO_MANY_CALLS"])
async def test_the_refusal_of_many_calls_is_encoded_once(
    leader: GroupLeader, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """If a refusal cost as much as a create, an overload would leave no time for creates."""
    monkeypatch.setattr(relay_groups, "to_status", encode := Mock(wraps=to_status))
    if reason == "OVERLOADED":
        monkeypatch.setattr(AdmissionControl, "admit_group", AsyncMock(side_effect=OVERLOADED))
    else:
        leader.server.limiter.acquire(PEER, CALL_BYTES_PER_CLIENT_MAX)
    for number in range(15):
        leader.begin(pb.CreateSandboxRequest(name="web"), number)
    assert [await leader.reason() for _ in range(15)] == [reason] * 15
    assert encode.call_count == 1


async def test_calls_that_leave_their_groups_start_in_turns(
    leader: GroupLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As all calls do on a follower. The refusal of the rest of a group does not end them."""
    monkeypatch.setattr(AdmissionControl, "admit_group", AsyncMock(side_effect=OVERLOADED))
    path = "/prism.sandbox.v1.SandboxService/CreateSandbox"
    turn = 0
    started = Counter[int]()

    async def serve_one(*_: object) -> bytes:
        assert caller.identity.get().name == "ci"
        started[turn] += 1
        return b""

    leader.groups.identify = lambda *_: GroupIdentity(Caller("ci"), lambda _: None)
    leader.groups.methods[path] = leader.groups.methods[path]._replace(serve_one=serve_one)
    for number in range(6 * STARTS_PER_TURN):
        leader.begin(pb.CreateSandboxRequest(wait_for_quota=True), 2 * number)
        leader.begin(pb.CreateSandboxRequest(), 2 * number + 1)
    async with asyncio.timeout(20):
        while started.total() < 6 * STARTS_PER_TURN:
            turn += 1
            await asyncio.sleep(0)
    assert max(started.values()) <= 2 * STARTS_PER_TURN
