"""Serves a write on any control node: locally on the leader, otherwise by forwarding it."""

import asyncio
import contextvars
import hashlib
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, Protocol, TypeAlias, TypeVar

import grpc
import grpc.aio
from google.protobuf.message import Message
from prism.retry.v1 import retry_pb2

from prism_contract import trace_context
from prism_contract.causes import KNOWN_RECOVERIES
from prism_contract.errors import (
    DeadlineError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    PrismError,
)
from prism_contract.names import validate_request_id
from prism_contract.repeats import may_repeat, method_of, reply_if_removed, retry_class
from prism_contract.rpc.channels import ChannelPool
from prism_control.calls.leader_stream import LeaderStream
from prism_daemon_base import caller
from prism_daemon_base.caller import ORIGIN, PROJECT, client
from prism_daemon_base.grpc_server.deadlines import Deadlines
from prism_daemon_base.notifier import Notifier
from prism_daemon_base.reply_cache import ReplyCache

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
Request = TypeVar("Request", bound=Message)
#: A response is never None, because None stands for an attempt without an outcome.
Response = TypeVar("Response", bound=Message | bytes)

#: Metadata key of a forwarded call. Such a call is never forwarded again.
FORWARDED: Final = "prism-forwarded"
#: Metadata key for the region that must serve a call. Without it, this region serves the call.
REGION: Final = "prism-region"
#: Metadata that a forwarded call keeps, so that the leader checks the caller again.
_FORWARDED_KEYS: Final = frozenset(
    {"authorization", PROJECT, REGION, caller.FORWARDED_FOR, KNOWN_RECOVERIES}
)
#: Deadline of a call that has none, so that each remote call is bounded.
_CALL_TIMEOUT_S: Final = 60.0
#: How long a call waits for a leader. An election takes 1 to 2 s, or 2 to 4 s after a split vote.
_LEADER_WAIT_S: Final = 6.0
#: Retry hint for clients.
_RETRY_AFTER_S: Final = 1.0
#: How long a former leader may take to answer a call after another member was elected.
_OLD_LEADER_GRACE_S: Final = 0.5
#: Pause before the next attempt if the leader does not change.
_RETRY_PAUSE_S: Final = 0.05
#: How long a forwarded call waits on a member that was just elected. A new leader serves calls only
#: after it has applied all entries of earlier leaders, but the other members already forward calls
#: to it.
_ELECTED_WAIT_S: Final = 1.0
#: Errors after which a request is sent again. Either nothing was done, or the request id makes sure
#: that it is done only once.
SAFE_TO_RESEND: Final = frozenset({"NOT_LEADER", "NO_LEADER", "OUTCOME_UNKNOWN", "STOPPING"})
#: Errors that mean: this attempt proposed nothing. They say nothing about earlier attempts.
NOT_PROPOSED: Final = frozenset(
    {"QUEUE_FULL", "OVERLOADED", "DISK_FULL", "TOO_MANY_CALLS", "CREATE_RATE_EXCEEDED"}
)
#: The retry classes whose replies the leader keeps.
_CACHED: Final = (retry_pb2.RETRY_CLASS_CACHED, retry_pb2.RETRY_CLASS_REMOVAL)
#: A call is answered this long before its deadline, so that the client gets a reason. The margin is
#: smaller than that of `SandboxWaiter`, whose error has more details.
_DEADLINE_MARGIN_S: Final = 0.02


class LeaderView(Protocol):
    """This member's view of the current leader."""

    @property
    def leads(self) -> bool:
        """Whether this member leads and can serve writes."""

    @property
    def leader_api_address(self) -> str:
        """API address of the leader (host:port); "" if it is unknown or this member leads."""

    @property
    def leader_raft_address(self) -> str:
        """The same for its Raft port, to which writes are forwarded."""

    @property
    def changed(self) -> Notifier:
        """Notified when `leads` or `leader_api_address` changes."""


async def wait_for_leader(view: LeaderView, timeout_s: float) -> None:
    """Wait until a leader is known. Hundreds of calls may wait, so they do not poll."""
    try:
        async with asyncio.timeout(timeout_s):
            while not (view.leads or view.leader_api_address):
                await view.changed.wait()
    except TimeoutError:
        return


def time_left_s(context: Context) -> float:
    """Return the seconds until a call's deadline, or 60 if the call has none."""
    remaining = context.time_remaining()
    return _CALL_TIMEOUT_S if remaining is None else max(remaining, 0.0)


def forwarded_metadata(
    metadata: Iterable[tuple[str, str | bytes]] | None,
) -> tuple[tuple[str, str | bytes], ...]:
    """Return the metadata with which a client's call is sent on to another control node."""
    copied = (pair for pair in metadata or () if pair[0] in _FORWARDED_KEYS)
    added = (FORWARDED, "1"), (ORIGIN, client.get()), (caller.REQUEST_ID, caller.request_id.get())
    return (*added, *caller.retry_metadata(), *trace_context.metadata(), *copied)


def regional_metadata(region: str) -> tuple[tuple[str, str | bytes], ...]:
    """Return the metadata with which the current call is sent on to another region.

    The metadata names the region, so that the region does not forward the call again.
    """
    metadata = forwarded_metadata(caller.metadata.get())
    return ((REGION, region), *(pair for pair in metadata if pair[0] not in (FORWARDED, REGION)))


class Forwarder:
    """Serves writes here or on the leader, and tries again when the leader changes.

    Args:
        view: Tells which member is the leader.
        pool: Channels to other control nodes, for streams.
    """

    def __init__(self, view: LeaderView, pool: ChannelPool) -> None:
        self._view = view
        self._pool = pool
        self._deadlines = Deadlines()
        self._replies = ReplyCache()
        self._stream: LeaderStream | None = None
        self._stream_tasks: set[asyncio.Task[None]] = set()

    @property
    def leads(self) -> bool:
        """Whether this member serves writes itself."""
        return self._view.leads

    async def call(
        self,
        request: Request,
        context: grpc.aio.ServicerContext[Request, Response],
        local: Callable[[Request, float], Awaitable[Response]],
        resolve_retry: Callable[[Response], Response] = lambda response: response,
        begun: Callable[[Request, float], Awaitable[Response]] | None = None,
    ) -> Response:
        """Serve a write, and return its response. A forwarded call returns it as encoded bytes.

        The retry class of its method says whether the request may be sent more than once, and
        whether a repeat gets the first reply without a call of `local`.

        Args:
            request: The request.
            context: The client's call; its deadline applies.
            local: Serves the request on this member if it leads, within the given seconds.
            resolve_retry: Corrects a response if an earlier attempt may have succeeded.
            begun: Finishes a first attempt that this member has begun while it was the leader.

        Raises:
            NotLeaderError: The call was forwarded to this member, which does not lead.
            NoLeaderError: There was no leader for some seconds. Nothing was done.
            OutcomeUnknownError: The write may still be committed. Send it again with the same
                request id.
            DeadlineError: The deadline passed.
        """
        deadline_s = time.monotonic() + time_left_s(context)
        leader_deadline_s = min(deadline_s, time.monotonic() + _LEADER_WAIT_S)
        metadata = caller.metadata.get() or context.invocation_metadata() or ()
        forwarded = FORWARDED in dict(metadata)
        if forwarded and not self._view.leads and begun is None:
            await wait_for_leader(self._view, min(time_left_s(context), _ELECTED_WAIT_S))
        #: The error of an attempt that may still be committed. Later attempts do not change that.
        unknown: PrismError | None = None
        while (left_s := deadline_s - (started := time.monotonic())) > 0:
            outcome: Response | PrismError | None = None
            here = begun or (local if self._view.leads else None)
            begun = None
            try:
                if here is not None:
                    work = self._serve(request, here, left_s)
                    outcome = await _attempt(self._deadlines, left_s, work)
                elif forwarded:
                    raise not_leader(self._view)
                elif self._view.leader_api_address:
                    sent = self._forward(request, left_s, metadata)
                    outcome = await _attempt(self._deadlines, left_s, sent)
            except PrismError as error:
                if forwarded or error.reason not in SAFE_TO_RESEND:
                    outcome = _prefer_unknown(error, unknown)
                elif error.reason == OutcomeUnknownError.reason:
                    if not may_repeat(request):
                        raise
                    unknown = error
                    caller.note_failed_attempt(started)
            if unknown is not None and isinstance(outcome, PrismError):
                outcome = reply_if_removed(request, outcome) or outcome
            if isinstance(outcome, PrismError):
                raise outcome
            if outcome is not None:
                return outcome if unknown is None else resolve_retry(outcome)
            # An attempt may take long. Only the time without a leader counts.
            leader_deadline_s = min(deadline_s, leader_deadline_s + time.monotonic() - started)
            if time.monotonic() >= leader_deadline_s:
                break
            if self._view.leads or self._view.leader_api_address:
                # A new leader refuses some writes for a moment.
                await self._wait_for_change(leader_deadline_s)
            else:
                await wait_for_leader(self._view, leader_deadline_s - time.monotonic())
        if begun is not None:
            raise _too_late()
        raise unknown or _no_leader(time.monotonic() >= deadline_s)

    def _serve(
        self, request: Any, local: Callable[[Any, float], Awaitable[Response]], left_s: float
    ) -> Awaitable[Response]:
        """Serve a request on this member, unless it has the reply to an earlier attempt."""
        if retry_class(request) not in _CACHED or not request.request_id:
            return local(request, left_s)
        me = caller.identity.get()
        key = (request.DESCRIPTOR, me.token_id, me.project, validate_request_id(request.request_id))
        fingerprint = hashlib.sha256(request.SerializeToString(deterministic=True)).digest()
        is_removal = retry_class(request) == retry_pb2.RETRY_CLASS_REMOVAL
        if is_removal and caller.retry_age_ms() is not None:
            fingerprint = b""  # a handler replaces a name with the id that it has at the moment
        return self._replies.once(key, lambda: local(request, left_s), fingerprint)

    async def leader_channel(self, context: Context) -> grpc.aio.Channel | None:
        """Return the channel for a stream that the leader must serve; None if this member leads.

        Raises:
            NotLeaderError: The call was forwarded to this member, which does not lead.
            NoLeaderError: There was no leader for some seconds.
        """
        await wait_for_leader(self._view, min(time_left_s(context), _LEADER_WAIT_S))
        if self._view.leads:
            return None
        if caller.metadata_text(caller.metadata.get(), FORWARDED):
            raise not_leader(self._view)
        if not self._view.leader_api_address:
            raise _no_leader(deadline_passed=False)
        return self._pool.get(self._view.leader_api_address)

    def _forward(self, request: Message, timeout_s: float, metadata: Any) -> Awaitable[Any]:
        address = self._view.leader_raft_address
        stream = self._stream
        if (
            stream is None
            or stream.address != address
            or time.monotonic() > stream.refused_s + _RETRY_PAUSE_S
        ):
            stream = self._stream = LeaderStream(address)
            # It outlives this call, so it must not have the context of this caller.
            loop = asyncio.get_running_loop()
            task = loop.create_task(self._run_stream(stream), context=contextvars.Context())
            self._stream_tasks.add(task)
            task.add_done_callback(self._stream_tasks.discard)
        rpc = method_of(request.DESCRIPTOR)
        method = f"/{rpc.containing_service.full_name}/{rpc.name}"
        data = request.SerializeToString()
        return stream.call(method, data, forwarded_metadata(metadata), timeout_s)

    async def _run_stream(self, stream: LeaderStream) -> None:
        """Run a stream until another member was elected.

        A former leader that hangs may respond only much later. A healthy one responds by itself,
        and gets a short time to do so.
        """

        async def end_after_election() -> None:
            view = self._view
            while not view.leads and view.leader_raft_address in ("", stream.address):
                await view.changed.wait()
            stream.refuse_calls()
            await asyncio.sleep(_OLD_LEADER_GRACE_S)
            running.cancel()

        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(stream.run())
            watch = tasks.create_task(end_after_election())
            running.add_done_callback(lambda _: watch.cancel())

    async def close(self) -> None:
        """End the streams to leaders."""
        for task in self._stream_tasks:
            task.cancel()
        if self._stream_tasks:
            await asyncio.wait(self._stream_tasks)

    async def _wait_for_change(self, deadline_s: float) -> None:
        pause_s = min(_RETRY_PAUSE_S, max(deadline_s - time.monotonic(), 0))
        try:
            async with asyncio.timeout(pause_s):
                await self._view.changed.wait()
        except TimeoutError:
            return


def not_leader(view: LeaderView, retry_after_s: float = _RETRY_PAUSE_S) -> NotLeaderError:
    """Return the error for a call that only the leader serves. It names the leader."""
    address = view.leader_api_address
    return NotLeaderError(
        "this control node is not the leader",
        retry_after_s=retry_after_s,
        metadata={"leader": address} if address else {},
    )


async def _attempt(deadlines: Deadlines, timeout_s: float, work: Awaitable[Response]) -> Response:
    """Wait for a write. Its proposal may be committed even after the timeout."""
    end_s = asyncio.get_running_loop().time() + max(timeout_s - _DEADLINE_MARGIN_S, 0)
    try:
        return await deadlines.run(end_s, work)
    except TimeoutError:
        raise _too_late() from None


def _too_late() -> OutcomeUnknownError:
    return OutcomeUnknownError(
        "the deadline passed before the result was known: resend the same request_id",
        retry_after_s=_RETRY_AFTER_S,
    )


def _prefer_unknown(error: PrismError, unknown: PrismError | None) -> PrismError:
    """Return the error for the client.

    If an earlier attempt may still be committed, "not proposed" would be wrong.
    """
    return unknown if unknown is not None and error.reason in NOT_PROPOSED else error


def _no_leader(deadline_passed: bool) -> PrismError:
    if deadline_passed:
        return DeadlineError("the deadline passed before a leader was elected")
    return NoLeaderError(
        "the cluster has no leader: writes need a majority of the control nodes; run "
        "`prismctl control-node ls` to see which nodes are reachable",
        retry_after_s=_RETRY_AFTER_S,
    )
