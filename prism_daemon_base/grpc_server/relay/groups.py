"""Serves the small calls that front ends have sent together, in one task for each group.

A group has the calls of one method with the same token and project. The token is checked once.
Each call keeps its own limits, deadline, cancellation, metrics and audit record. A call that needs
anything unusual leaves its group, and goes on in a task of its own.
"""

import asyncio
import contextvars
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, TypeAlias

import grpc
from google.protobuf.message import DecodeError, Message

from prism_contract.errors import PrismError, TooManyCallsError
from prism_contract.limits import KIB
from prism_contract.rpc.status import DETAILS_KEY, code_from_number, to_status
from prism_daemon_base import caller, loop_turns, tokens, tracing
from prism_daemon_base.audit import AuditLog, AuditRecord
from prism_daemon_base.caller import Caller
from prism_daemon_base.cancellation import is_end_of_call
from prism_daemon_base.grpc_server import call_guard, headers
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import CallMetrics, Route
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.connection import Clients
from prism_daemon_base.grpc_server.headers import Metadata

#: A larger request is served alone, because a group parses its requests without a pause.
_REQUEST_BYTES_MAX: Final = 16 * KIB
#: Calls in a group: a few milliseconds of work.
_GROUP_CALLS_MAX: Final = 100
#: A client with so many calls in progress gets groups of its own. Groups wait in fair queues, and
#: quiet clients must not wait together with one that causes an overload.
_BUSY_CLIENT_CALLS: Final = 16
#: How long calls wait for `CallGroups.updating`. Then each is checked, and probably refused, alone.
_UPDATE_WAIT_S: Final = 3.0
#: The metadata from which the identity of a group follows.
_CREDENTIALS: Final = frozenset({tokens.AUTHORIZATION, caller.PROJECT})


class GroupIdentity(NamedTuple):
    """The caller of a group, and a function that makes a call end if its token becomes invalid."""

    caller: Caller
    watch: Callable[[ServerCall], None]


#: Takes a method, `_CREDENTIALS` and the monotonic time of the calls' arrival. Returns None unless
#: these alone allow the call, and at once.
IdentifyGroup: TypeAlias = Callable[[str, Metadata, float], GroupIdentity | None]


class GroupMethod(NamedTuple):
    """A unary method whose calls can be served in groups.

    Attributes:
        request_type: The class of its requests.
        serve_one: Its ordinary handler. It returns the encoded response.
        serve_all: Ends or detaches each call. The context has their identity, but no metadata.
    """

    request_type: type[Message]
    serve_one: Callable[[Any, Any], Awaitable[bytes]]
    serve_all: Callable[[list["GroupedCall"]], Awaitable[None]]


class GroupedCall(ServerCall):
    """A call in a group. It can end at any `await`: by its client, its deadline or its token.

    Attributes:
        message: The request; None after the call has ended.
        client: As `caller.client`.
        pending: Work that is cancelled if the call ends before it.
    """

    data = b""
    message: Any
    client: str
    pending: asyncio.Future[Any] | None = None
    groups: "CallGroups"
    record: AuditRecord | None = None
    request_id = ""
    began_s = 0.0
    #: The key of its project in `CallLimiter`; None while it is in no group.
    limit_key: str | None = None

    def respond(self, response: bytes) -> None:
        """End the call with an encoded response, unless it has ended."""
        if self.is_done:
            return
        if self.record is not None:
            self.record.add_response(response)
        self._send(response)
        self._end(grpc.StatusCode.OK, "")

    def refuse(self, error: BaseException) -> None:
        """End the call with an error, unless it has ended."""
        if self.is_done:
            return
        if is_end_of_call(error):
            self.fail(grpc.StatusCode.UNAVAILABLE, "the server stops")
            return
        expected = call_guard.error_for_client(error, self.request.method.lstrip("/"))
        if self.record is not None:
            self.record.add_error(expected)
        code, message, self._trailing_headers = _encode_error(expected)
        self.fail(code, message)

    def detach(self, work: Callable[[], Awaitable[bytes]] | None = None) -> None:
        """Go on in a task of its own: with `work`, or else from the start of the handler."""
        if self.is_done:
            return
        clients = self.groups.clients
        context = contextvars.copy_context()

        def start(_: ServerCall) -> None:
            self.task = context.run(clients.start_task, self.groups.serve_alone(self, work))

        if work is None:
            clients.starter.add(self, self.client, start)
        else:
            start(self)  # admission control has paced it

    def close(self) -> None:
        """End the call, because its client does not wait any more."""
        if self.limit_key is None:
            self.data = b""  # it may wait for `updating`, and no limit counts it any more
            super().close()
        else:
            self.fail(grpc.StatusCode.CANCELLED, "")

    def fail_deadline(self) -> None:
        """End the call, and free its request."""
        super().fail_deadline()
        self.data = b""


@lru_cache(maxsize=1)
def _encode_error(error: PrismError) -> tuple[grpc.StatusCode, str, bytes]:
    """Encode an error once for many calls. In an overload, refusals must be cheap."""
    status = to_status(error)
    details = headers.encode(((DETAILS_KEY, status.SerializeToString()),))
    return code_from_number(status.code), status.message, details


class CallGroups:
    """Starts the calls of all front ends, in groups where that is possible.

    The arguments are those of the server's `CallGuard`, whose work this class does for groups.

    Attributes:
        methods: By "/package.Service/Method".
        identify: Checks the caller of a group.
        updating: Takes the time of arrival. Returns work after which `identify` can decide again;
            None if it can now.
    """

    def __init__(
        self,
        clients: Clients,
        metrics: CallMetrics,
        limiter: CallLimiter,
        audit: AuditLog | None,
        route: Route | None,
    ) -> None:
        self.methods: dict[str, GroupMethod] = {}
        self.identify: IdentifyGroup = lambda *_: None
        self.updating: Callable[[float], asyncio.Future[None] | None] = lambda _: None
        self.clients = clients
        self._metrics = metrics
        self._limiter = limiter
        self._audit = audit
        self._route = route
        self._arrived: list[ServerCall] = []

    def accepts(self, method: str, message: bytes | None) -> bool:
        """Return whether a call with only this message may be in a group."""
        is_small = message is not None and len(message) <= _REQUEST_BYTES_MAX
        # A trace has the spans of one call, and each span needs a task.
        return is_small and method in self.methods and not tracing.is_enabled()

    def add(self, call: ServerCall) -> None:
        """Start a call, together with those that arrive in the same iteration of the loop."""
        if not self._arrived:
            asyncio.get_running_loop().call_soon(self._start_arrived, context=contextvars.Context())
        self._arrived.append(call)

    def _start_arrived(self) -> None:
        arrived = self._arrived
        self._arrived = []
        self._start_when_updated(arrived, time.monotonic())

    def _start_when_updated(self, arrived: list[ServerCall], arrived_s: float) -> None:
        grouped: list[ServerCall] = [it for it in arrived if isinstance(it, GroupedCall)]
        may_wait = grouped and time.monotonic() < arrived_s + _UPDATE_WAIT_S
        if may_wait and (update := self.updating(arrived_s)):
            # Single calls would wait for it too. But their higher cost would delay the next update.
            update.add_done_callback(lambda _: self._start_when_updated(grouped, arrived_s))
            arrived = [it for it in arrived if not isinstance(it, GroupedCall)]
        self._start(arrived, arrived_s)

    def _start(self, arrived: list[ServerCall], arrived_s: float) -> None:
        identities: dict[tuple[str, Metadata], GroupIdentity | None] = {}
        groups: dict[tuple[str, Caller, str], list[GroupedCall]] = {}
        singles = []
        refusals: dict[tuple[str, str], PrismError] = {}
        for call in arrived:
            if call.is_done or call.is_closed:
                continue
            if isinstance(call, GroupedCall):
                method, metadata, *_ = call.request
                key = method, tuple([pair for pair in metadata if pair[0] in _CREDENTIALS])
                if key not in identities:
                    identities[key] = self.identify(*key, arrived_s)
                if (identity := identities[key]) and self._admit(call, identity, refusals):
                    if call.is_done:
                        continue
                    is_busy = self._limiter.calls_of(call.client) >= _BUSY_CLIENT_CALLS
                    owner = call.client if is_busy else ""
                    groups.setdefault((method, identity.caller, owner), []).append(call)
                    continue
                # The guard will find out why, and give the answer.
                call.add_message(call.data)
                call.add_message(None)
            singles.append(call)
        clients = self.clients
        for (method, who, _), calls in groups.items():
            for begin in range(0, len(calls), _GROUP_CALLS_MAX):
                group = calls[begin : begin + _GROUP_CALLS_MAX]
                clients.start_task(self._serve(method, who, group))
        for call in singles:
            if not call.is_done:
                claimed = caller.forwarded_client(call.request.invocation_metadata)
                client = call_guard.client_of(call, claimed)
                clients.starter.add(call, client, clients.start_handler)

    def _admit(
        self,
        call: GroupedCall,
        identity: GroupIdentity,
        refusals: dict[tuple[str, str], PrismError],
    ) -> bool:
        """Count a call, or refuse it. Return False, and do neither, if its request is damaged.

        `refusals` has the errors of the calls that have arrived with it, by client and project.
        """
        method, metadata, *_ = call.request
        key = call_guard.limit_key(identity.caller)
        call.client = call_guard.client_of(call, caller.forwarded_client(metadata))
        try:
            call.message = self.methods[method].request_type.FromString(call.data)
            self._limiter.acquire(call.client, len(call.data), key)
            call.limit_key = key
        except DecodeError:
            return False
        except TooManyCallsError as error:
            refusals.setdefault((call.client, key), error.with_traceback(None))
        call.groups = self
        call.began_s = time.perf_counter()
        call.add_done_callback(self._end)
        identity.watch(call)
        if self._audit is not None:
            _set_caller(call, identity.caller)
            call.record = self._audit.begin(method, call)
            call.record.caller = identity.caller
            call.record.watch(call.message)
        if call.limit_key is None:
            call.refuse(refusals[call.client, key])
        return True

    def _end(self, call: GroupedCall) -> None:
        if call.limit_key is not None:
            self._limiter.release(call.client, len(call.data), call.limit_key)
        if call.pending is not None and not call.pending.cancel() and not call.pending.cancelled():
            call.pending.exception()  # otherwise asyncio would log an error that nobody has read
        service, _, method = call.request.method[1:].partition("/")
        self._metrics.count(service, method, call.code(), time.perf_counter() - call.began_s)
        if call.record is not None:
            call.record.end(call.code())
        # Its group may wait for seconds, and no limit counts this memory any more.
        call.data = b""
        call.message = None
        call.record = None

    async def _serve(self, method: str, identity: Caller, calls: list[GroupedCall]) -> None:
        call_guard.set_caller(())
        caller.identity.set(identity)
        caller.client.set(calls[0].client)

        async def serve() -> None:
            call_guard.charge(identity)
            await loop_turns.checkpoint()
            await self.methods[method].serve_all(calls)

        try:
            await loop_turns.metered(serve())
        except (Exception, BaseExceptionGroup, asyncio.CancelledError) as error:  # noqa: BLE001
            _refuse_rest(calls, error)

    async def serve_alone(
        self, call: GroupedCall, work: Callable[[], Awaitable[bytes]] | None
    ) -> None:
        """Serve a call that has left its group. The context must be a copy of the group's."""
        _set_caller(call, caller.identity.get())

        async def serve() -> bytes:
            return await (work or partial(self._serve_from_start, call))()

        try:
            call.respond(await loop_turns.metered(serve()))
        except (Exception, BaseExceptionGroup, asyncio.CancelledError) as error:  # noqa: BLE001
            call.task = None
            call.refuse(error)

    async def _serve_from_start(self, call: GroupedCall) -> bytes:
        path = call.request.method
        request = call.message
        serve = self.methods[path].serve_one
        if self._route is not None:
            request, serve = await self._route(path, request, call, serve)
        return await serve(request, call)


def _set_caller(call: GroupedCall, identity: Caller) -> None:
    """Fill the context as the guard does for a call. The call keeps its request id."""
    call_guard.set_caller(call.request.invocation_metadata)
    call.request_id = call.request_id or caller.request_id.get()
    caller.request_id.set(call.request_id)
    caller.identity.set(identity)
    caller.client.set(call.client)


def _refuse_rest(calls: Sequence[GroupedCall], error: BaseException) -> None:
    """End the calls that are still in their group. An unexpected error is logged only once."""
    if not is_end_of_call(error):
        error = call_guard.error_for_client(error, calls[0].request.method.lstrip("/"))
    for call in calls:
        if call.task is None and call.queue is None:
            call.refuse(error)
