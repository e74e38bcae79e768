"""Forwarder: any node serves a write, also during a change of leader, with a correct outcome."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_common.errors import (
    DeadlineError,
    DiskFullError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    PrismError,
    QueueFullError,
)
from prism_common.rpc.channels import ChannelPool
from prism_control.api import forward
from prism_control.api.forward import FORWARDED, Forwarder
from prism_daemon import caller
from prism_daemon.notifier import Notifier
from prism_rpc.server import RpcServer
from tests.unit.rpc.servers import serving

Answer = Callable[[], Awaitable[sandbox_pb2.Sandbox]]


class View:
    """A LeaderView that the test sets."""

    def __init__(self) -> None:
        self.leads = False
        self.leader_api_address = ""
        self.changed = Notifier()

    def become(self, leads: bool = False, leader: str = "") -> None:
        self.leads, self.leader_api_address = leads, leader
        self.changed.notify()


class Leader(sandbox_pb2_grpc.SandboxServiceServicer):
    """The API of another node: gives the answers of the test, and records the requests."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, bool, float | None]] = []
        #: The client of each call.
        self.clients: list[str] = []
        self.answers: list[Answer] = []
        self.address = ""
        self.server: RpcServer | None = None
        self.reached = asyncio.Event()

    async def CreateSandbox(
        self,
        request: sandbox_pb2.CreateSandboxRequest,
        context: grpc.aio.ServicerContext[Any, Any],
    ) -> sandbox_pb2.Sandbox:
        marked = any(key == FORWARDED for key, _ in context.invocation_metadata() or ())
        self.requests.append((request.request_id, marked, context.time_remaining()))
        self.clients.append(caller.client.get())
        self.reached.set()
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        return await answer()


async def succeed() -> sandbox_pb2.Sandbox:
    return sandbox_pb2.Sandbox(id="remote")


async def hang() -> sandbox_pb2.Sandbox:
    await asyncio.Event().wait()
    raise AssertionError


def fail_with(error: Exception) -> Answer:
    async def answer() -> sandbox_pb2.Sandbox:
        raise error

    return answer


class Bench:
    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self.view = View()
        self.pool = ChannelPool()
        self.forwarder = Forwarder(self.view, self.pool)
        self.here: list[Answer] = [self.local_yes]
        self.local_calls = 0

    async def local_yes(self) -> sandbox_pb2.Sandbox:
        return sandbox_pb2.Sandbox(id="here")

    async def leader(self, *answers: Answer) -> Leader:
        servicer = Leader()  # type: ignore[abstract]  # only one method is called
        servicer.answers = list(answers) or [succeed]
        add = sandbox_pb2_grpc.add_SandboxServiceServicer_to_server
        servicer.server = await self._stack.enter_async_context(serving(add, servicer))
        servicer.address = str(servicer.server.address)
        return servicer

    async def call(self, timeout_s: float | None = 30.0, forwarded: bool = False) -> str:
        async def local(
            request: sandbox_pb2.CreateSandboxRequest, left_s: float
        ) -> sandbox_pb2.Sandbox:
            self.local_calls += 1
            return await (self.here.pop(0) if len(self.here) > 1 else self.here[0])()

        marks = ((FORWARDED, "1"),) if forwarded else ()
        context = SimpleNamespace(
            time_remaining=lambda: timeout_s, invocation_metadata=lambda: marks
        )
        request = sandbox_pb2.CreateSandboxRequest(request_id="r1")
        answer: Any = await self.forwarder.call(request, context, local)
        if isinstance(answer, bytes):
            answer = sandbox_pb2.Sandbox.FromString(answer)
        return str(answer.id)

    def start(self, timeout_s: float | None = 30.0) -> asyncio.Task[str]:
        return asyncio.get_running_loop().create_task(self.call(timeout_s))


@pytest.fixture
async def bench(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Bench]:
    monkeypatch.setattr(forward, "_LEADER_WAIT_S", 60.0)
    monkeypatch.setattr(forward, "_PAUSE_S", 0.01)
    monkeypatch.setattr(forward, "_OLD_LEADER_GRACE_S", 0.05)
    async with AsyncExitStack() as stack:
        made = Bench(stack)
        yield made
        await made.pool.close()


@pytest.fixture
def impatient(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls wait only for a moment until there is a leader."""
    monkeypatch.setattr(forward, "_LEADER_WAIT_S", 0.4)


async def test_new_leader_that_is_not_ready_yet_does_other_work_meanwhile(bench: Bench) -> None:
    bench.view.become(leads=True)
    is_ready = asyncio.Event()

    async def answer() -> sandbox_pb2.Sandbox:
        if not is_ready.is_set():
            raise NoLeaderError("the leader is not ready yet")
        return sandbox_pb2.Sandbox(id="here")

    bench.here = [answer]
    asyncio.get_running_loop().call_soon(is_ready.set)
    assert await bench.call() == "here"


async def test_follower_repeats_the_request_with_its_client_a_deadline_and_a_mark(
    bench: Bench,
) -> None:
    leader = await bench.leader(fail_with(NotLeaderError("no")), succeed)
    bench.view.become(leader=leader.address)
    token = caller.client.set("ipv4:10.0.0.1:5")
    try:
        assert await bench.call(timeout_s=None) == "remote"
    finally:
        caller.client.reset(token)
    assert leader.clients == ["ipv4:10.0.0.1:5"] * 2
    for request_id, is_marked, left_s in leader.requests:
        assert (request_id, is_marked) == ("r1", True)
        assert 0 < left_s < 61  # gRPC rounds deadlines up


async def test_error_of_the_leader_is_returned_unchanged_and_without_a_retry(bench: Bench) -> None:
    leader = await bench.leader(fail_with(QueueFullError("full", retry_after_s=0.5)))
    bench.view.become(leader=leader.address)
    with pytest.raises(PrismError) as caught:
        await bench.call()
    assert (caught.value.reason, caught.value.retry_after_s) == ("QUEUE_FULL", 0.5)
    assert len(leader.requests) == 1


async def test_forwarded_call_is_never_forwarded_again(bench: Bench) -> None:
    leader = await bench.leader()
    bench.view.become(leader=leader.address)
    with pytest.raises(NotLeaderError) as caught:
        await bench.call(forwarded=True)
    assert caught.value.metadata == {"leader": leader.address}
    assert leader.requests == []
    bench.view.become(leads=True)
    assert await bench.call(forwarded=True) == "here"


@pytest.mark.usefixtures("impatient")
async def test_call_waits_for_an_election_but_only_for_a_while(bench: Bench) -> None:
    with pytest.raises(DeadlineError):
        await bench.call(timeout_s=0.05)
    with pytest.raises(NoLeaderError):
        await bench.call(timeout_s=600)
    task = bench.start()
    await asyncio.sleep(0)
    bench.view.become(leads=True)
    assert await task == "here"


@pytest.mark.usefixtures("impatient")
async def test_lost_connection_without_a_new_leader_is_an_unknown_outcome(bench: Bench) -> None:
    """NO_LEADER would mean that nothing was done, but the leader may have received the request."""
    first = await bench.leader(hang)
    bench.view.become(leader=first.address)
    task = bench.start()
    await first.reached.wait()
    await first.server.stop(0)
    bench.view.become()
    with pytest.raises(OutcomeUnknownError) as caught:
        await task
    assert caught.value.retry_after_s


@pytest.mark.parametrize("refusal", [QueueFullError("full"), DiskFullError("full")])
async def test_refusal_after_an_unknown_outcome_is_still_unknown(
    bench: Bench, refusal: PrismError
) -> None:
    leader = await bench.leader(
        fail_with(OutcomeUnknownError("lost", retry_after_s=1)), fail_with(refusal)
    )
    bench.view.become(leader=leader.address)
    with pytest.raises(PrismError) as caught:
        await bench.call()
    assert caught.value.reason == "OUTCOME_UNKNOWN"


async def test_call_continues_at_the_new_leader_after_a_local_step_down(bench: Bench) -> None:
    leader = await bench.leader()

    async def lose() -> sandbox_pb2.Sandbox:
        bench.view.become(leader=leader.address)
        raise OutcomeUnknownError("leadership was lost")

    bench.here = [lose]
    bench.view.become(leads=True)
    assert await bench.call() == "remote"


@pytest.mark.parametrize("is_dead", [False, True])
async def test_hanging_or_dead_leader_is_abandoned_for_the_next_one(
    bench: Bench, is_dead: bool
) -> None:
    hung = await bench.leader(hang)
    other = await bench.leader()
    bench.view.become(leader=hung.address)
    task = bench.start(timeout_s=100)
    await hung.reached.wait()
    if is_dead:
        await hung.server.stop(0)
    bench.view.become(leader=other.address)
    async with asyncio.timeout(30):
        assert await task == "remote"
    assert other.requests[0][0] == "r1"


async def test_former_leader_can_still_answer_after_an_election(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It answers a TransferLeadership then, which must not be sent to the next leader too."""
    monkeypatch.setattr(forward, "_OLD_LEADER_GRACE_S", 60.0)
    release = asyncio.Event()

    async def late() -> sandbox_pb2.Sandbox:
        await release.wait()
        return sandbox_pb2.Sandbox(id="old leader")

    old, new = await bench.leader(late), await bench.leader()
    bench.view.become(leader=old.address)
    task = bench.start()
    await old.reached.wait()
    bench.view.become(leader=new.address)
    release.set()
    assert await task == "old leader"
    assert new.requests == []


@pytest.mark.usefixtures("impatient")
async def test_long_attempt_does_not_count_as_time_without_a_leader(bench: Bench) -> None:
    """A call that waited long on the old leader still has time to wait for a new one."""

    async def long() -> sandbox_pb2.Sandbox:
        await asyncio.sleep(0.5)
        raise OutcomeUnknownError("leadership was lost")

    bench.here = [long, bench.local_yes]
    bench.view.become(leads=True)
    assert await bench.call() == "here"
    assert bench.local_calls == 2


async def test_local_call_that_exceeds_the_deadline_is_an_unknown_outcome(
    bench: Bench, slack: int
) -> None:
    bench.here = [hang]
    bench.view.become(leads=True)
    with pytest.raises(OutcomeUnknownError, match="deadline"):
        async with asyncio.timeout(30):
            await bench.call(timeout_s=0.1 * slack)


async def test_cancelled_call_cancels_the_forwarded_call(bench: Bench) -> None:
    cancelled = asyncio.Event()

    async def watch() -> sandbox_pb2.Sandbox:
        try:
            return await hang()
        finally:
            cancelled.set()

    leader = await bench.leader(watch)
    bench.view.become(leader=leader.address)
    task = bench.start()
    await leader.reached.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    async with asyncio.timeout(30):
        await cancelled.wait()
