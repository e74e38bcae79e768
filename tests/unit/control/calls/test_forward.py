"""Forwarder: any node serves a write, also during a change of leader, with a correct outcome."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any
from unittest.mock import Mock

import pytest
from prism.raft.v1.forward_pb2_grpc import add_ForwardServiceServicer_to_server
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_contract.errors import (
    DeadlineError,
    DiskFullError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    PrismError,
    QueueFullError,
)
from prism_contract.rpc.channels import ChannelPool
from prism_control.calls import forward
from prism_control.calls.forward import FORWARDED, Forwarder
from prism_control.calls.leader_stream import ForwardServicer
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.relay import back_end, frames
from prism_daemon_base.grpc_server.server import RpcServer
from prism_daemon_base.notifier import Notifier
from tests.rigs.rpc_servers import serving

#: An error, an answer, or a function that returns one.
Outcome = PrismError | pb.Sandbox | Callable[[], Awaitable[pb.Sandbox]]
HERE = pb.Sandbox(id="here")
REMOTE = pb.Sandbox(id="remote")


async def hang() -> pb.Sandbox:
    return await asyncio.Future()


class Node(sandbox_pb2_grpc.SandboxServiceServicer):
    """Serves creates with the outcomes that the test gives it. The last one is repeated."""

    server: RpcServer
    raft: RpcServer

    def __init__(self, *outcomes: Outcome) -> None:
        self._outcomes = list(outcomes)
        self.reached = asyncio.Event()
        #: Of each call: the request id, the client, and the mark of a forwarded call.
        self.calls: list[tuple[str, str, str]] = []

    async def CreateSandbox(self, request: pb.CreateSandboxRequest, _: object) -> pb.Sandbox:
        mark = caller.metadata_text(caller.metadata.get(), FORWARDED)
        self.calls.append((request.request_id, caller.client.get(), mark))
        self.reached.set()
        outcome = self._outcomes.pop(0) if len(self._outcomes) > 1 else self._outcomes[0]
        if isinstance(outcome, PrismError):
            raise outcome
        return await outcome() if callable(outcome) else outcome


class Member:
    """The control node that gets the calls of the test."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self.leads = False
        self.leader_api_address = ""
        self.leader_raft_address = ""
        self.changed = Notifier()
        self._stack = stack
        self._forwarder = Forwarder(self, ChannelPool())
        stack.push_async_callback(self._forwarder.close)
        self._here = Node(HERE)

    def lead(self, *outcomes: Outcome) -> None:
        self.leads = True
        self._here = Node(*outcomes)
        self.changed.notify()

    async def follow(self, *outcomes: Outcome) -> Node:
        """Start another node, and take it for the leader."""
        node = Node(*outcomes)
        add = sandbox_pb2_grpc.add_SandboxServiceServicer_to_server
        node.server = await self._stack.enter_async_context(serving(add, node))
        raft = serving(add_ForwardServiceServicer_to_server, ForwardServicer(node.server))
        node.raft = await self._stack.enter_async_context(raft)
        self.leads = False
        self.leader_raft_address = str(node.raft.address)
        self.leader_api_address = str(node.server.address)
        self.changed.notify()
        return node

    def call(
        self, timeout_s: float = 60, metadata: Any = (), request_id: str = "r1", begun: Any = None
    ) -> asyncio.Task[pb.Sandbox]:
        async def call() -> pb.Sandbox:
            context = Mock(time_remaining=lambda: timeout_s, invocation_metadata=lambda: metadata)
            answer = await self._forwarder.call(
                pb.CreateSandboxRequest(request_id=request_id),
                context,
                lambda *given: self._here.CreateSandbox(*given),
                begun=begun,
            )
            return pb.Sandbox.FromString(answer) if isinstance(answer, bytes) else answer

        return asyncio.get_running_loop().create_task(call())


@pytest.fixture
async def member() -> AsyncIterator[Member]:
    async with AsyncExitStack() as stack:
        yield Member(stack)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch, slack: int) -> float:
    """Calls wait only for this time until there is a leader."""
    monkeypatch.setattr(forward, "_LEADER_WAIT_S", 0.4 * slack)
    return 0.4 * slack


async def test_follower_repeats_the_request_with_its_client_and_forwards_it_once(
    member: Member,
) -> None:
    leader = await member.follow(NotLeaderError("no"), REMOTE)
    caller.client.set("ipv4:10.0.0.1:5")
    assert await member.call() == REMOTE
    with pytest.raises(NotLeaderError) as caught:
        await member.call(metadata=[(FORWARDED, "1")])
    assert caught.value.metadata == {"leader": member.leader_api_address}
    assert leader.calls == [("r1", "ipv4:10.0.0.1:5", "1")] * 2


@pytest.mark.parametrize(
    ("outcomes", "reason"),
    [
        ([QueueFullError("full"), REMOTE], "QUEUE_FULL"),
        ([OutcomeUnknownError("lost"), QueueFullError("full")], "OUTCOME_UNKNOWN"),
        ([OutcomeUnknownError("lost"), DiskFullError("full")], "OUTCOME_UNKNOWN"),
    ],
)
async def test_a_refusal_is_final_unless_an_earlier_attempt_may_be_committed(
    member: Member, outcomes: list[Outcome], reason: str
) -> None:
    await member.follow(*outcomes)
    with pytest.raises(PrismError) as caught:
        await member.call()
    assert caught.value.reason == reason


async def test_call_waits_for_an_election_but_only_for_a_while(
    member: Member, impatient: float
) -> None:
    with pytest.raises(DeadlineError):
        await member.call(timeout_s=0.05)
    with pytest.raises(NoLeaderError):
        await member.call()

    async def long_attempt() -> pb.Sandbox:
        await asyncio.sleep(impatient)  # a slow leader: this is no time without a leader
        raise OutcomeUnknownError("leadership was lost")

    call = member.call()
    await asyncio.sleep(0)
    member.lead(long_attempt, HERE)
    assert await call == HERE


async def test_new_leader_that_is_not_ready_yet_does_other_work_meanwhile(member: Member) -> None:
    member.lead(NoLeaderError("the leader is not ready yet"))
    call = member.call()
    await asyncio.sleep(0)
    member.lead(HERE)
    assert await call == HERE


@pytest.mark.usefixtures("impatient")
async def test_lost_connection_or_deadline_is_an_unknown_outcome(
    member: Member, slack: int
) -> None:
    """NO_LEADER would mean that nothing was done, but the leader may have received the request."""
    leader = await member.follow(hang)
    call = member.call()
    await leader.reached.wait()
    member.leader_api_address = ""
    await leader.raft.stop(0)
    with pytest.raises(OutcomeUnknownError):
        await call
    member.lead(hang)
    with pytest.raises(OutcomeUnknownError, match="deadline"):
        await member.call(timeout_s=0.1 * slack)


@pytest.mark.parametrize("answers", [False, True])
async def test_former_leader_has_a_moment_to_answer_after_an_election(
    member: Member, answers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It answers a TransferLeadership then, which must not be sent to the next leader too."""
    answer = asyncio.Future[pb.Sandbox]()
    old = await member.follow(lambda: answer)
    call = member.call()
    await old.reached.wait()
    if answers:
        monkeypatch.setattr(forward, "_OLD_LEADER_GRACE_S", 60.0)
        answer.set_result(REMOTE)
    member.lead(HERE)
    assert await call == (REMOTE if answers else HERE)


async def test_calls_share_messages_and_keep_their_own_ends(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = Mock(wraps=frames.decode_for_back_end)
    monkeypatch.setattr(frames, "decode_for_back_end", messages)
    cancelled = asyncio.Event()

    async def until_cancelled() -> pb.Sandbox:
        try:
            return await hang()
        finally:
            cancelled.set()

    leader = await member.follow(until_cancelled, QueueFullError("full"), REMOTE)
    hanging, refused, *others = (member.call() for _ in range(500))
    assert await asyncio.gather(*others) == [REMOTE] * 498
    assert messages.call_count == 1
    with pytest.raises(PrismError, match="full"):
        await refused
    hanging.cancel()
    await asyncio.wait_for(cancelled.wait(), 10)
    assert len(leader.calls) == 500


async def test_small_calls_overtake_large_ones_on_the_way_to_the_leader(member: Member) -> None:
    leader = await member.follow(REMOTE)
    large = [member.call(request_id="x" * 900_000) for _ in range(8)]
    await asyncio.gather(*large, member.call())
    assert [each[0] for each in leader.calls].index("r1") == 1


async def test_calls_with_large_metadata_do_not_break_the_stream(member: Member) -> None:
    leader = await member.follow(REMOTE)
    metadata = [(caller.FORWARDED_FOR, "\xff" * 16_000)]
    calls = [member.call(timeout_s=15, metadata=metadata) for _ in range(1200)]
    assert await asyncio.gather(member.call(timeout_s=15), *calls) == [REMOTE] * 1201
    assert len(leader.calls) == 1201


async def test_a_full_leader_does_not_hide_an_earlier_attempt(
    member: Member, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose_and_fill() -> pb.Sandbox:
        monkeypatch.setattr(back_end, "ALL_CALLS_MAX", 0)
        raise OutcomeUnknownError("leadership was lost")

    await member.follow(lose_and_fill)
    with pytest.raises(PrismError) as caught:
        await member.call()
    assert caught.value.reason == "OUTCOME_UNKNOWN"


@pytest.mark.usefixtures("impatient")
async def test_nothing_was_done_if_the_leader_was_never_reached(member: Member) -> None:
    leader = await member.follow(REMOTE)
    await leader.raft.stop(0)
    with pytest.raises(NoLeaderError):
        await member.call()


async def test_an_attempt_that_a_former_leader_has_begun_may_still_be_committed(
    member: Member,
) -> None:
    async def begun(*_: object) -> pb.Sandbox:
        raise OutcomeUnknownError("leadership was lost")

    await member.follow(QueueFullError("full"))
    with pytest.raises(OutcomeUnknownError):
        await member.call(begun=begun)
