"""The connection to a cluster: makes calls, and retries them as their retry classes allow."""

import asyncio
import copy
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, TypeVar, cast
from weakref import WeakKeyDictionary, WeakValueDictionary

import grpc
import grpc.aio
from google.rpc import status_pb2
from prism.direct.v1 import direct_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.links import Attempts, Link, Stubs
from prism_client.aio.recoveries import RecoveryTracker
from prism_client.aio.routing import Router
from prism_client.compat import wait_for
from prism_client.config import ClientConfig, load_config
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import (
    NOT_CONNECTED,
    Deadline,
    explain,
    from_node,
    is_recovering,
    needs_cause,
    node_unreachable,
    retry_delay_s,
    to_typed,
)
from prism_contract import limits
from prism_contract.backoff import Backoff
from prism_contract.direct import NO_GRANT
from prism_contract.errors import (
    DiskFullError,
    PrismError,
    SandboxSavedError,
    StepPendingError,
)
from prism_contract.reasons import has_trait
from prism_contract.regions import HERE, is_region_pattern
from prism_contract.repeats import may_repeat, reply_if_removed, with_request_id
from prism_contract.rpc.status import RemoteError

Response = TypeVar("Response")

#: The user is not notified if a stream reconnects within this time.
_NOTICE_AFTER_S: Final = 3.0
#: Maximum number of cached connections to regions. In a gateway, clients choose the region names.
_REGIONS_MAX: Final = 128
#: Maximum number of concurrent calls of `call_each_once`.
_CALLS_AT_ONCE_MAX: Final = 64
#: This includes CANCELLED, because a server that shuts down cancels its calls.
_LINK_FAILED: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)


class Connection(Router, RecoveryTracker):
    """A connection to a cluster, for any number of calls at the same time in one event loop.

    After its event loop has ended, as after `asyncio.run`, another event loop can use it.

    Args:
        config: The addresses and credentials of the cluster.

    Raises:
        ClientError: A TLS file is missing or invalid.
    """

    def __init__(self, config: ClientConfig) -> None:
        Router.__init__(self, config)
        RecoveryTracker.__init__(self)
        #: By sandbox id: functions that delay a command until the reverse forwards are ready.
        self.before_exec: dict[str, list[Callable[[], Awaitable[None]]]] = {}
        #: Connections to other regions through the same addresses.
        self._regions: dict[str, Connection] = {}
        #: Identifies this connection and its copies in other processes.
        self._key = os.urandom(16)

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle. The token stays here, because programs also write pickles to files."""
        _pickled[self._key] = self
        return self._unpickle, (self._key, replace(self.config, token="", tls_ca=""))

    @staticmethod
    @lru_cache(maxsize=16)  # so that a worker does not connect again for each task
    def _unpickle(key: bytes, config: ClientConfig) -> "Connection":
        if (connection := _pickled.get(key)) is None:
            own = load_config(",".join(config.addresses))
            kept = (
                "project",
                "region",
                "timeout_s",
                "connect_timeout_s",
                "sandbox_wait_s",
                "gateway",
            )
            connection = Connection(replace(own, **{it: getattr(config, it) for it in kept}))
            connection._key = key
            _pickled[key] = connection
        return connection

    @classmethod
    def shared(cls) -> "Connection":
        """Return the connection that all code of this event loop shares.

        The environment and the context file say where the cluster is.
        """
        loop = asyncio.get_running_loop()
        if loop not in _shared:
            _shared[loop] = cls(load_config())
        return _shared[loop]

    def in_region(self, name: str) -> "Connection":
        """Return a connection to another region. It is closed together with this connection."""
        if name not in self._regions:
            # Evict the oldest connection. Its calls in flight keep its channel open.
            if len(self._regions) >= _REGIONS_MAX:
                del self._regions[next(iter(self._regions))]
            self._regions[name] = Connection(replace(self.config, region=name))
        return self._regions[name]

    def to(self, sandbox: sandbox_pb2.Sandbox) -> "Connection":
        """Return the connection to a sandbox's region. The sandbox came from this connection."""
        is_here = sandbox.region in ("", self.config.region)
        regional = self if is_here else self.in_region(sandbox.region)
        regional._direct.learn(sandbox)
        return regional

    def in_one_region(self) -> "Connection":
        """Return a connection whose new sandboxes are never forwarded to another region."""
        cluster_chooses = not self.config.region or is_region_pattern(self.config.region)
        return self.in_region(HERE) if cluster_chooses else self

    def name_of(self, sandbox: sandbox_pb2.Sandbox) -> str:
        """Return the name of a sandbox, with its region if that is known: web, or west/web."""
        region = sandbox.region or self.region
        return f"{region}/{sandbox.name}" if region else sandbox.name

    @property
    def sandbox_timeout_s(self) -> float:
        """The timeout of a call on a sandbox, which may have to wait for a leader or a new node."""
        return max(self.timeout_s, self.config.sandbox_wait_s)

    async def call(
        self,
        method: "Callable[[Stubs], grpc.aio.UnaryUnaryMultiCallable[Any, Response]]",
        request: Any,
        timeout_s: float | None = None,
    ) -> Response:
        """Make a call, and retry it while it fails with temporary errors.

        The request gets an id if it has none. After an attempt with an unknown outcome, the retry
        class of the method decides whether the request is sent again.

        Args:
            method: Returns the method to call, such as `lambda stubs: stubs.nodes.ListNodes`.
            request: The request.
            timeout_s: Timeout for the call, including retries. Default: `self.timeout_s` or
                `self.sandbox_timeout_s`. It begins again while a node is still storing a step.

        Raises:
            RemoteError: The server reported an error, or the time is up.
            UnreachableError: No control node accepts a connection. Both errors have an earlier
                attempt's error as `__cause__`, if the server may have executed that attempt.
        """
        request = with_request_id(request)
        sandbox = _sandbox_of(request)
        if timeout_s is None:
            timeout_s = self.sandbox_timeout_s if sandbox else self.timeout_s
        deadline = Deadline(timeout_s)
        # A restorable sandbox outlasts all control nodes. But a cleanup must not hold up an exit.
        is_cleanup = isinstance(
            request, sandbox_pb2.DeleteSandboxRequest | sandbox_pb2.KillExecRequest
        )
        outlasts_outage = sandbox in self.recoveries and not is_cleanup
        #: A port that accepts connections but does not speak gRPC will not recover, so give up
        #: early.
        connect_deadline = Deadline(self._connect_timeout_s)
        backoff = Backoff()
        last_error: RemoteError | None = None
        unknown_outcome: RemoteError | None = None
        is_refused = False
        attempts = Attempts()
        while True:
            try:
                link = await self.route(None if is_refused else request, deadline)
            except UnreachableError as unreachable:
                if outlasts_outage and deadline.left_s > self._connect_timeout_s:
                    continue
                raise unreachable from unknown_outcome
            try:
                call = attempts.start(link, method(link.stubs), request, timeout=deadline.left_s)
                return cast("Response", await call)
            except grpc.RpcError as rpc_error:
                error = await self.find_cause(rpc_error, link, deadline)
            finally:
                self._direct.observe(request)
            if is_refused := link.refused(error):
                continue
            attempts.has_failed = True
            if unknown_outcome and (reply := reply_if_removed(request, error)) is not None:
                return cast("Response", reply)
            if error.reason == StepPendingError.reason:
                await asyncio.sleep(limits.RECONNECT_MIN_S)
                deadline = Deadline(deadline.time_s)
                connect_deadline = Deadline(self._connect_timeout_s)
                continue
            if error.reason == "DEADLINE_EXCEEDED" and last_error and not is_recovering(error):
                # The earlier error is more informative than the timeout.
                raise last_error from error
            last_error = error
            delay_s = retry_delay_s(error, backoff)
            left_s = deadline.left_s
            if error.reason == NOT_CONNECTED and not outlasts_outage:
                left_s = min(left_s, connect_deadline.left_s)
            else:
                connect_deadline = Deadline(self._connect_timeout_s + (delay_s or 0))
            fails_fast = has_trait(error.reason, "fails_fast") and error.retry_after_s is None
            if delay_s is None or delay_s >= left_s or fails_fast:
                raise error from unknown_outcome
            if has_trait(error.reason, "may_have_run"):
                unknown_outcome = error
            # Other errors come from the leader or from a limit, which a new link must not evade.
            if error.status_code in _LINK_FAILED or error.reason == DiskFullError.reason:
                self.discard_link(link)
            if unknown_outcome and not may_repeat(request):
                error.message += "; the call may have taken effect, so it was not repeated"
                raise error
            await asyncio.sleep(delay_s)

    async def pages(
        self,
        method: Callable[[Stubs], Any],
        request: Any,
        timeout_s: float | None = None,
    ) -> AsyncIterator[Any]:
        """Yield all pages of a list. Each page is requested with retries, as in `call`."""
        request = copy.copy(request)
        request.page_size = limits.PAGE_SIZE_MAX
        while True:
            page = await self.call(method, request, timeout_s)
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def call_each_once(
        self,
        method: "Callable[[Stubs], grpc.aio.UnaryUnaryMultiCallable[Any, Response]]",
        requests: Iterable[Any],
        timeout_s: float,
    ) -> list[Response | RemoteError]:
        """Make concurrent calls without retries, and return the response or the error of each."""
        link = await self.connect()
        limit = asyncio.Semaphore(_CALLS_AT_ONCE_MAX)

        async def ask(request: Any) -> Response | RemoteError:
            async with limit:
                try:
                    return await method(link.stubs)(request, timeout=timeout_s)
                except grpc.RpcError as error:
                    return self.to_error(error, link, timeout_s)

        return await asyncio.gather(*map(ask, requests))

    async def stream(
        self,
        method: Callable[[Stubs], Callable[..., Any]],
        request: Any,
        timeout_s: float | None = None,
        idle_timeout_s: float | None = None,
        attempts: Attempts | None = None,
    ) -> AsyncGenerator[Any, None]:
        """Make a server-streaming call, and yield its responses. There is no retry.

        Args:
            method: Returns the method to call.
            request: The request.
            timeout_s: Timeout for the whole call. None means no timeout.
            idle_timeout_s: Timeout for each response. The time that the caller spends between
                responses does not count.
            attempts: The record of earlier attempts, if the caller retries the call.

        Raises:
            RemoteError: The server reported an error, or the stream broke.
            UnreachableError: No control node accepts a connection.
            ClientError: No response arrived within `idle_timeout_s`; the reason is STALLED.
        """
        attempts = attempts or Attempts()
        for first in (request, None):
            link = await self.route(first)
            has_answered = False
            call = attempts.start(link, method(link.stubs), request, timeout=timeout_s)
            try:
                while (response := await wait_for(call.read(), idle_timeout_s)) is not grpc.aio.EOF:
                    has_answered = True
                    yield response
                return
            except grpc.RpcError as rpc_error:
                error = await self.find_cause(
                    rpc_error, link, Deadline(self.timeout_s), has_answered=has_answered
                )
                if not link.refused(error):
                    attempts.has_failed = True
                has_moved = link.direct is not None and error.reason == SandboxSavedError.reason
                if (has_moved or link.refused(error)) and not has_answered:
                    continue
                if error.status_code in _LINK_FAILED:
                    self.discard_link(link)
                raise error from None
            except asyncio.TimeoutError:
                raise ClientError(
                    f"{self.config.describe(link.address)} sent nothing for {idle_timeout_s:g} s",
                    reason="STALLED",
                ) from None
            finally:
                call.cancel()

    async def find_cause(
        self,
        rpc_error: grpc.RpcError,
        link: Link,
        deadline: Deadline | None = None,
        *,
        has_answered: bool = False,
    ) -> RemoteError:
        """Return the error of a failed call. A direct call gets the same error as a relayed one.

        Args:
            rpc_error: The error that gRPC raised.
            link: The link of the call.
            deadline: The deadline of the call, if it has one.
            has_answered: Whether the server had sent a response.
        """
        error = self.to_error(rpc_error, link, deadline.time_s if deadline else None)
        if (call := link.direct) is None:
            return error
        error = from_node(error, call.node_name)
        is_unexplained = needs_cause(error, call.method)
        # A node also refuses some diffs of a sandbox that it has.
        is_stale = link.refused(error) and not call.method.endswith("Changes")
        if is_unexplained or is_stale or NO_GRANT in error.metadata:
            self._direct.pause(call, drops_grant=NO_GRANT in error.metadata)
        if not is_unexplained:
            return error
        request = direct_pb2.FindCauseRequest(
            sandbox=call.sandbox,
            node_id=call.node_id,
            epoch=call.epoch,
            method=call.method,
            status=error.status.SerializeToString(),
            has_answered=has_answered,
        )
        timeout_s = deadline.left_s if deadline else None
        try:
            found = await self.call(lambda stubs: stubs.grants.FindCause, request, timeout_s)
        except UnreachableError as failure:
            # The sandbox may come back, so the node's own error must not look final.
            return node_unreachable(f"{error.message}; {failure.message}")
        except RemoteError as failure:
            is_late = failure.reason == "DEADLINE_EXCEEDED"
            return node_unreachable(error.message) if is_late else failure
        cause = to_typed(RemoteError(status_pb2.Status.FromString(found.status)))
        return self._count_recoveries(cause)

    def to_error(
        self, rpc_error: grpc.RpcError, link: Link, timeout_s: float | None = None
    ) -> RemoteError:
        """Return the error of a failed call, with a readable message and the server's address."""
        timeout_s = timeout_s or self.timeout_s
        error = explain(
            rpc_error, self.config.describe(link.address), timeout_s, uses_tls=self.config.uses_tls
        )
        if link.direct and error.metadata.get("sandbox_id") != link.direct.sandbox:
            return error  # a node must not hide the recoveries of sandboxes on other nodes
        return self._count_recoveries(error)

    def known_recoveries(self, sandbox: sandbox_pb2.Sandbox) -> str:
        """Return the value of `KNOWN_RECOVERIES` for a call to a sandbox, and note its node."""
        self._direct.learn(sandbox)
        return self._epoch_of(sandbox)

    async def close(self) -> None:
        """Close the connection and cancel its calls. A later call opens a new one."""
        await super().close()
        for region in list(self._regions.values()):
            await region.close()

    async def _leave_loop(self) -> None:
        # The connection refers to its loop, so the weak key alone would never free the entry.
        if _shared.get(loop := asyncio.get_running_loop()) is self:
            del _shared[loop]
        await super()._leave_loop()


def _sandbox_of(request: Any) -> str:
    """Return the sandbox that a request of SandboxService uses or changes; otherwise ""."""
    is_own = request.DESCRIPTOR.file is sandbox_pb2.DESCRIPTOR
    only_looks = isinstance(request, sandbox_pb2.GetSandboxRequest)
    return getattr(request, "sandbox", "") if is_own and not only_looks else ""


#: The connections that were pickled or unpickled, by their keys.
_pickled: WeakValueDictionary[bytes, Connection] = WeakValueDictionary()
#: The shared connection of each event loop.
_shared: WeakKeyDictionary[asyncio.AbstractEventLoop, Connection] = WeakKeyDictionary()


class Reconnection:
    """Waits before a broken stream is resumed, and gives up after `timeout_s` without a response.

    Args:
        connection: The connection, which provides `timeout_s`.
        on_notice: Called once with a message for the user if a stream stays broken for a while.
        on_sandbox: Whether `sandbox_timeout_s` applies instead.
    """

    def __init__(
        self,
        connection: Connection,
        on_notice: Callable[[str], None] = lambda _: None,
        *,
        on_sandbox: bool = False,
    ) -> None:
        self._timeout_s = connection.sandbox_timeout_s if on_sandbox else connection.timeout_s
        self._on_notice = on_notice
        self._has_notified = False
        self.attempts = Attempts()
        self.reset()

    def reset(self) -> None:
        """Record that a response arrived: reset the timeout and the backoff."""
        self._backoff = Backoff()
        self._deadline: Deadline | None = None
        self._since_response = Deadline(self._timeout_s)

    async def wait_if_resuming(self, error: UnreachableError) -> None:
        """Like `wait`, but raise the error of a first attempt, whose address may be wrong."""
        if not self.attempts.has_failed:
            raise error
        await self.wait(error)

    async def wait(self, error: PrismError) -> None:
        """Wait until the next attempt.

        Args:
            error: Why the stream broke. It is raised if the stream cannot be resumed.
        """
        self.attempts.has_failed = True
        if error.reason == StepPendingError.reason:
            self.reset()
        if is_recovering(error):  # the control node has used a part of the time already
            self._deadline = self._deadline or self._since_response
        self._deadline = self._deadline or Deadline(self._timeout_s)
        delay_s = retry_delay_s(error, self._backoff)
        if delay_s is None or delay_s > self._deadline.left_s:
            raise error
        left_s = self._deadline.left_s
        if not self._has_notified and self._deadline.time_s - left_s > _NOTICE_AFTER_S:
            self._has_notified = True
            self._on_notice(
                f"{error.message or error.reason}; trying again for up to {left_s:.0f} s"
            )
        await asyncio.sleep(delay_s)
