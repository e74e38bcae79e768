"""Wraps gRPC handlers with caller checks, admission control, error mapping and metrics."""

import contextlib
import inspect
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, cast

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from prometheus_client import CollectorRegistry, Counter, Histogram

from prism_contract import limits
from prism_contract.causes import RETRY_AGE
from prism_contract.errors import (
    DeadlineError,
    InvalidArgumentError,
    NotServedError,
    PermissionDeniedError,
    PrismError,
)
from prism_contract.rpc import tls
from prism_contract.rpc.chunks import with_chunks
from prism_contract.rpc.status import DETAILS_KEY, code_from_number, code_of, to_status
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import caller, loop_turns, tracing
from prism_daemon_base.audit import AuditLog, AuditRecord
from prism_daemon_base.caller import Caller
from prism_daemon_base.cancellation import is_end_of_call
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_limiter import CallLimiter

logger = logging.getLogger(__name__)

#: Services whose calls do not start a trace, because control nodes, agents and monitoring call them
#: constantly.
_INTERNAL: Final = ("/grpc.", "/prism.raft.", "/prism.agent.")

#: The roles that may forward the calls of clients.
_FORWARDERS: Final = (PeerRole.CONTROL, PeerRole.REGION)
#: The identity of a call until its caller has been checked.
_UNCHECKED_CALLER: Final = Caller()
#: Largest message in a stream that anybody may open. Its handler keeps the last message for as long
#: as the client likes. Health checks and reflection need only a name.
_ANONYMOUS_MESSAGE_BYTES_MAX: Final = 2 * limits.KIB


class CallMetrics:
    """The metrics grpc_server_handled_total and grpc_server_handling_seconds."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.handled = Counter(
            "grpc_server_handled_total",
            "Calls that have ended, by status code.",
            ("grpc_service", "grpc_method", "grpc_code"),
            registry=registry,
        )
        #: Metric children by service, method and code. `labels()` is slower than the counting.
        self._children: dict[tuple[str, str, grpc.StatusCode], tuple[Counter, Histogram]] = {}
        self.handling = Histogram(
            "grpc_server_handling_seconds",
            "Time from the start of a call's handler to its end.",
            ("grpc_service", "grpc_method"),
            registry=registry,
        )

    def count(self, service: str, method: str, code: grpc.StatusCode, seconds: float) -> None:
        """Count a call that has ended, and the seconds that it took."""
        key = (service, method, code)
        children = self._children.get(key)
        if children is None:
            children = self._children[key] = (
                self.handled.labels(service, method, code.name),
                self.handling.labels(service, method),
            )
        children[0].inc()
        children[1].observe(seconds)


#: Authenticates the caller of "/package.Service/Method". Raises an error if the caller lacks the
#: permission.
Identify = Callable[[str, ServerCall], Awaitable[Caller]]
#: Takes a method, its request or an iterator of its requests, the call and its handler. Returns the
#: request and the handler to use, which may forward the call.
Route = Callable[[str, Any, ServerCall, Any], Awaitable[tuple[Any, Any]]]


class CallGuard:
    """Checks each caller, limits calls, turns errors into gRPC statuses, and counts calls.

    Every call passes through here, except the calls in groups: `relay/groups.py` does the same for
    them, so a new check belongs there too. The guard wraps handlers; it is not a gRPC interceptor,
    because an interceptor costs an extra coroutine and handler lookup per call.

    Args:
        metrics: Counts the calls.
        limiter: Limits the calls in progress.
        identify: Authenticates and authorizes each call; None means that all callers are equal.
        audit: Records the calls; None means that they are not recorded.
        route: Forwards calls that another server must serve; None means that nothing is forwarded.
    """

    def __init__(
        self,
        metrics: CallMetrics,
        limiter: CallLimiter,
        identify: Identify | None = None,
        audit: AuditLog | None = None,
        route: Route | None = None,
    ) -> None:
        self._route = route
        self._metrics = metrics
        self._limiter = limiter
        self._identify = identify
        self._audit = audit

    def wrap(
        self, handlers: grpc.GenericRpcHandler, callers: tuple[PeerRole, ...]
    ) -> grpc.GenericRpcHandler:
        """Return the handlers of a service, wrapped in this guard.

        Args:
            handlers: The handlers of one service.
            callers: Roles that may call the service; empty allows every caller.
        """
        return _GuardedHandlers(handlers, partial(self._wrap, callers))

    def _wrap(self, callers: tuple[PeerRole, ...], handler: Any, path: str) -> Any:
        kind = (handler.request_streaming, handler.response_streaming)
        behaviour = {
            (False, False): handler.unary_unary,
            (True, False): handler.stream_unary,
            (False, True): handler.unary_stream,
            (True, True): handler.stream_stream,
        }[kind]
        wrap, make = (
            (self._wrap_stream, grpc.stream_stream_rpc_method_handler)
            if handler.response_streaming
            else (self._wrap_unary, grpc.stream_unary_rpc_method_handler)
        )
        # The wrapper also reads a single request itself, because the caller must be checked first.
        return make(
            wrap(behaviour, path, callers, has_one_request=not handler.request_streaming),
            request_deserializer=handler.request_deserializer,
            response_serializer=with_chunks(handler.response_serializer),
        )

    async def _check_caller(
        self,
        path: str,
        context: ServerCall,
        callers: tuple[PeerRole, ...],
        record: AuditRecord | None,
        *,
        has_one_request: bool,
    ) -> Caller:
        """Return the caller of a call, after checking that it has the permission.

        Until this check has passed, only the headers are parsed; no message is decompressed or
        decoded.
        """
        try:
            if callers:
                caller.require_role(context, callers)
            if self._identify is not None:
                caller.identity.set(await self._identify(path, context))
        except PermissionDeniedError:
            if record is not None and has_one_request and caller.identity.get().name:
                # Read the request, so that the audit log shows what this identity tried to do.
                with contextlib.suppress(InvalidArgumentError, DecodeError):
                    record.watch(await context.read_request(_bytes_max(path)))
            raise
        identity = caller.identity.get()
        if identity is not caller.ANONYMOUS:
            context.admit_client()
        if record is not None:
            record.caller = identity
        charge(identity)
        return identity

    def _wrap_unary(
        self,
        behaviour: Callable[..., Awaitable[Any]],
        path: str,
        callers: tuple[PeerRole, ...],
        *,
        has_one_request: bool,
    ) -> Callable[..., Awaitable[Any]]:
        service, _, method = path.lstrip("/").partition("/")
        audit = self._audit
        name = _trace_name(path)
        may_begin = not path.startswith(_INTERNAL)

        async def call(request: Any, context: ServerCall) -> Any:
            started = time.perf_counter()
            span = tracing.begin_call(name, caller.parent_span(), may_begin=may_begin)
            code = grpc.StatusCode.OK
            client = client_of(context, caller.client.get())
            caller.client.set(client)
            record = audit.begin(path, context) if audit is not None else None
            try:
                identity = await self._check_caller(
                    path, context, callers, record, has_one_request=has_one_request
                )
                if has_one_request:
                    request = await context.read_request(_bytes_max(path))
                if record is not None:
                    request = record.watch(request)
                # The size of a request stream is not known; gRPC limits each of its messages.
                size = context.request_bytes if isinstance(request, Message) else 0
                self._limiter.acquire(client, size, project := limit_key(identity))
                try:
                    serve = behaviour
                    if self._route is not None:
                        request, serve = await self._route(path, request, context, serve)
                    response = await serve(request, context)
                finally:
                    self._limiter.release(client, size, project)
                if record is not None:
                    record.add_response(response)
                return response
            except BaseException as error:
                code = _code_of_failure(error, context)
                if record is not None:
                    record.add_error(_as_prism_error(error))
                await _abort(error, context, f"{service}/{method}")
                raise
            finally:
                if span is not None:
                    span.end(code.name)
                self._count(service, method, code, started)
                if record is not None:
                    record.end(code)

        return call

    def _wrap_stream(
        self,
        behaviour: Callable[..., AsyncIterator[Any]],
        path: str,
        callers: tuple[PeerRole, ...],
        *,
        has_one_request: bool,
    ) -> Callable[..., AsyncIterator[Any]]:
        service, _, method = path.lstrip("/").partition("/")
        audit = self._audit
        name = _trace_name(path)
        may_begin = not path.startswith(_INTERNAL)

        async def call(request: Any, context: ServerCall) -> AsyncIterator[Any]:
            started = time.perf_counter()
            span = tracing.begin_call(name, caller.parent_span(), may_begin=may_begin)
            code = grpc.StatusCode.OK
            client = client_of(context, caller.client.get())
            caller.client.set(client)
            record = audit.begin(path, context) if audit is not None else None
            try:
                identity = await self._check_caller(
                    path, context, callers, record, has_one_request=has_one_request
                )
                if identity is caller.ANONYMOUS:
                    context.limit_requests(_ANONYMOUS_MESSAGE_BYTES_MAX)
                if has_one_request:
                    request = await context.read_request(_bytes_max(path))
                if record is not None:
                    request = record.watch(request)
                size = context.request_bytes if isinstance(request, Message) else 0
                with self._limiter.admit(client, size, limit_key(identity)):
                    serve = behaviour
                    if self._route is not None:
                        request, serve = await self._route(path, request, context, serve)
                    result = serve(request, context)
                    if inspect.isawaitable(result):
                        # The handler writes the responses itself, as the health service's Watch
                        # does.
                        await result
                    else:
                        # Close the generator with the call, not when it is garbage collected.
                        async with contextlib.aclosing(cast("Any", result)) as responses:
                            async for response in responses:
                                if record is not None:
                                    record.add_response(response, is_stream=True)
                                yield response
            except BaseException as error:
                code = _code_of_failure(error, context)
                if record is not None:
                    record.add_error(_as_prism_error(error))
                await _abort(error, context, f"{service}/{method}")
                raise
            finally:
                if span is not None:
                    span.end(code.name)
                self._count(service, method, code, started)
                if record is not None:
                    record.end(code)

        return call

    def _count(self, service: str, method: str, code: grpc.StatusCode, started: float) -> None:
        self._metrics.count(service, method, code, time.perf_counter() - started)


def charge(identity: Caller) -> None:
    """Make the current call take turns with the other calls of its project (`loop_turns`)."""
    # Daemons are operators in the default project. Their calls must never wait.
    if identity.project or identity.role < caller.Role.OPERATOR:
        loop_turns.charge_to(limit_key(identity))


def limit_key(identity: Caller) -> str:
    """Return the project whose limits a call uses. Anonymous clients have separate limits."""
    return identity.name if identity is caller.ANONYMOUS else identity.project


def _bytes_max(path: str) -> int:
    """Return the largest size of a single request."""
    is_large = path in limits.LARGE_REQUESTS
    return limits.MESSAGE_BYTES_MAX if is_large else limits.REQUEST_BYTES_MAX


def _trace_name(path: str) -> str:
    """Return the name of a call in traces: Service/Method."""
    return path.rpartition(".")[2]


class _GuardedHandlers(grpc.GenericRpcHandler):
    """The handlers of one service. Each is wrapped at its first call."""

    def __init__(self, handlers: grpc.GenericRpcHandler, wrap: Callable[[Any, str], Any]) -> None:
        self._handlers = handlers
        self._wrap = wrap
        #: Wrapped handlers by method. Unknown methods are not stored, so the dictionary is bounded.
        self._wrapped: dict[str, Any] = {}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        """Return the handler of a call, or None if the method is unknown.

        gRPC runs the handler in the current context, so context variables set here apply to it.
        """
        method = handler_call_details.method
        wrapped = self._wrapped.get(method)
        if wrapped is None:
            handler = self._handlers.service(handler_call_details)
            if handler is None:
                return None
            wrapped = self._wrapped[method] = self._wrap(handler, method)
        set_caller(handler_call_details.invocation_metadata or ())
        return wrapped


def set_caller(metadata: Sequence[tuple[str, Any]]) -> None:
    """Set the context variables in `caller` to what a call claims, before any check."""
    caller.metadata.set(metadata)
    # Empty if the call was not forwarded; the handler then uses its connection as the client.
    caller.client.set(caller.forwarded_client(metadata))
    sent_id = caller.metadata_text(metadata, caller.REQUEST_ID)
    caller.request_id.set(caller.accept_request_id(sent_id))
    sent_age = caller.metadata_text(metadata, RETRY_AGE)
    caller.first_attempt_s.set(caller.accept_retry_age(sent_age))
    project = caller.metadata_text(metadata, caller.PROJECT)
    caller.identity.set(Caller(project=project) if project else _UNCHECKED_CALLER)


def client_of(context: grpc.aio.ServicerContext[Any, Any], claimed: str) -> str:
    """Return the client of a call: its connection, or the client for which it was forwarded.

    With TLS, only control nodes can forward calls. Other callers could invent clients to get more
    turns in queues, or to forge addresses in the audit log.
    """
    if not claimed or (tls.is_enabled() and not caller.proves_role(context, *_FORWARDERS)):
        return str(context.peer())
    return claimed


def _as_prism_error(error: BaseException) -> PrismError | None:
    if isinstance(error, PrismError):
        return error
    if isinstance(error, BaseExceptionGroup):
        # A TaskGroup wraps the errors of its tasks; report the first expected one.
        for inner in error.exceptions:
            found = _as_prism_error(inner)
            if found is not None:
                return found
    if isinstance(error, TimeoutError):
        return DeadlineError(
            "the call did not finish before its deadline: retry with a longer timeout"
        )
    if isinstance(error, DecodeError):
        return InvalidArgumentError("a message of the client is damaged, or has the wrong type")
    if isinstance(error, NotImplementedError):  # from the generated code
        return NotServedError("this call")
    return None


def _code_of_failure(error: BaseException, context: ServerCall) -> grpc.StatusCode:
    expected = _as_prism_error(error)
    if expected is not None:
        return code_of(expected)
    if is_end_of_call(error) or isinstance(error, grpc.aio.AbortError):
        # The call has a status if the server has ended it, for example at its deadline.
        code: grpc.StatusCode | None = context.code()
        return code or grpc.StatusCode.CANCELLED
    return grpc.StatusCode.INTERNAL


async def _abort(
    error: BaseException, context: grpc.aio.ServicerContext[Any, Any], method: str
) -> None:
    if is_end_of_call(error) or isinstance(error, grpc.aio.AbortError):
        return
    status = to_status(error_for_client(error, method))
    await context.abort(
        code_from_number(status.code),
        status.message,
        ((DETAILS_KEY, status.SerializeToString()),),
    )


def error_for_client(error: BaseException, method: str) -> PrismError:
    """Return what the client learns of a handler's error. An unexpected one is logged."""
    if (expected := _as_prism_error(error)) is not None:
        return expected
    logger.error("internal error in %s", method, exc_info=error)
    return PrismError(
        f"internal error in {method} ({type(error).__name__}): give an operator the request id "
        f"{caller.request_id.get()}, which is in the server's log"
    )


def end_call(call: ServerCall, error: PrismError) -> None:
    """End a call from outside its handler, with an error and its details."""
    status = to_status(error)
    call.set_trailing_metadata(((DETAILS_KEY, status.SerializeToString()),))
    call.fail(code_from_number(status.code), status.message)
