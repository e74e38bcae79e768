"""The connection to a cluster: finds a control node that answers, and retries calls."""

import asyncio
import copy
import os
import random
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

import grpc
import grpc.aio
from google.rpc import status_pb2
from prism.cluster.v1 import cluster_pb2
from prism.direct.v1 import direct_pb2
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.channels import find_authority, first_reachable, is_connected, open_channel
from prism_client.aio.direct import DirectPath, direct_sandbox
from prism_client.aio.links import Attempts, Link, Stubs
from prism_client.compat import wait_for
from prism_client.config import SOCKET_PREFIX, AddressSource, ClientConfig, load_config
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import (
    NOT_CONNECTED,
    NOT_TRUSTED,
    OUTCOME_UNKNOWN_REASONS,
    Backoff,
    Deadline,
    explain,
    from_node,
    is_recovering,
    needs_cause,
    node_unreachable,
    retry_delay_s,
    to_typed,
)
from prism_client.forks import use_grpc
from prism_client.members import ASK_INTERVAL_S, members_of
from prism_contract import limits
from prism_contract.addresses import is_local
from prism_contract.causes import KNOWN_RECOVERIES
from prism_contract.direct import METHODS, NO_GRANT
from prism_contract.errors import (
    DiskFullError,
    PrismError,
    RegionUnreachableError,
    SandboxSavedError,
    StepPendingError,
)
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.regions import HERE, is_region_pattern
from prism_contract.repeats import with_request_id
from prism_contract.rpc.channels import extra_metadata
from prism_contract.rpc.status import RemoteError
from prism_contract.rpc.trust import Authorities, UntrustedError
from prism_contract.threads import join

Response = TypeVar("Response")

#: The client tries the next address if one does not accept a connection in this time.
_CONNECT_ATTEMPT_S: Final = limits.CONNECT_TIMEOUT_S
#: Timeout for the first contact with a server that may be far away, including handshakes.
_DIRECT_TIMEOUT_S: Final = 5.0
#: The user is not notified if a stream reconnects within this time.
_NOTICE_AFTER_S: Final = 3.0
#: How long `close` waits for the list of control nodes, so that the list is stored for the next
#: program.
_CLOSE_WAIT_S: Final = 0.1
#: Maximum number of cached connections to regions. In a gateway, clients choose the region names.
_REGIONS_MAX: Final = 128
#: Maximum number of restored sandboxes that a connection tracks. The limit is needed because a
#: gateway runs for months.
_RECOVERIES_MAX: Final = 100_000
#: How long a control node that has failed gets no calls to pass on to nodes.
_RELAY_PAUSE_S: Final = 30.0
#: A wrong certificate, and a region that is known to be down. Only streams wait for them.
_FAIL_FAST_REASONS: Final = (NOT_TRUSTED, RegionUnreachableError.reason)
#: This includes CANCELLED, because a server that shuts down cancels its calls.
_LINK_FAILED: Final = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED)
_SOURCES: Final[dict[AddressSource, str]] = {
    "argument": "",
    "PRISM_API": ", as set in PRISM_API",
    "context file": ", as set in the context file",
    "default": ", the default addresses",
}
#: True in a task whose errors the program never sees. Its errors mark no recovery as reported.
is_background: Final = ContextVar("is_background", default=False)


class Connection:
    """A connection to a cluster, for any number of calls at the same time in one event loop.

    After its event loop has ended, as after `asyncio.run`, another event loop can use it.

    Args:
        config: The addresses and credentials of the cluster.

    Attributes:
        config: The addresses and credentials of the cluster.
        timeout_s: Timeout for each call.
        recoveries: For each sandbox id, the value of `Sandbox.recoveries` that this program has
            seen.

    Raises:
        ClientError: A TLS file is missing or invalid.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self.timeout_s = config.timeout_s
        self.recoveries: dict[str, int] = {}
        #: For some of these sandboxes: the last `durable_step` that a response has had.
        self._durable_steps: dict[str, int] = {}
        #: By sandbox id: functions that delay a command until the reverse forwards are ready.
        self.before_exec: dict[str, list[Callable[[], Awaitable[None]]]] = {}
        self._authorities = config.load_authorities()
        #: The addresses of the control nodes. The address to try next comes first.
        self._addresses = list(dict.fromkeys((*config.addresses, *config.members)))
        self._members = members_of(config.addresses, config.tls_ca or config.fingerprint)
        #: The timer for the next refresh of the list of control nodes, and the refresh in progress.
        self._timer: asyncio.TimerHandle | None = None
        self._member_refresh: asyncio.Task[None] | None = None
        self._address_source: AddressSource = config.address_source
        self._connect_timeout_s = config.connect_timeout_s
        self._link: Link | None = None
        self._direct = DirectPath()
        #: The other control nodes, for calls to nodes that this client cannot reach: a link, or
        #: the monotonic time of the next attempt.
        self._relays: dict[str, Link | float] = {}
        #: The task that looks for a direct route to the region. The link that the direct route
        #: replaces is kept, so that its calls in flight can finish.
        self._search: asyncio.Task[None] | None = None
        self._former_link: Link | None = None
        #: Connections to other regions through the same addresses.
        self._regions: dict[str, Connection] = {}
        #: Is set when the current attempt to connect ends; None if there is no attempt.
        self._connecting: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closing: AsyncGenerator[None, None] | None = None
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
    def region(self) -> str:
        """The name of the region that serves all calls. Empty if the cluster chooses."""
        region = self.config.region
        return "" if region == HERE or is_region_pattern(region) else region

    @property
    def sandbox_timeout_s(self) -> float:
        """The timeout of a call on a sandbox, which may have to wait for a leader or a new node."""
        return max(self.timeout_s, self.config.sandbox_wait_s)

    @property
    def address(self) -> str:
        """The address that is in use, or is tried next."""
        return self._addresses[0] if self._link is None else self._link.address

    async def call(
        self,
        method: "Callable[[Stubs], grpc.aio.UnaryUnaryMultiCallable[Any, Response]]",
        request: Any,
        timeout_s: float | None = None,
    ) -> Response:
        """Make a call, and retry it while it fails with temporary errors.

        A retry sends the same request again, so the request must have a request id or be
        idempotent.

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
                start = method(link.stubs)
                response: Response = await attempts.start(
                    link, start, request, timeout=deadline.left_s
                )
                return response
            except grpc.RpcError as rpc_error:
                error = await self.find_cause(rpc_error, link, deadline)
            finally:
                self._direct.observe(request)
            if is_refused := link.refused(error):
                continue
            attempts.has_failed = True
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
            fails_fast = error.reason in _FAIL_FAST_REASONS and error.retry_after_s is None
            if delay_s is None or delay_s >= left_s or fails_fast:
                raise error from unknown_outcome
            if error.reason in OUTCOME_UNKNOWN_REASONS:
                unknown_outcome = error
            # Other errors come from the leader or from a limit, which a new link must not evade.
            if error.status_code in _LINK_FAILED or error.reason == DiskFullError.reason:
                self.discard_link(link)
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

    async def stream(
        self,
        method: Callable[[Stubs], Callable[..., Any]],
        request: Any,
        timeout_s: float | None = None,
        idle_timeout_s: float | None = None,
        attempts: Attempts | None = None,
    ) -> AsyncIterator[Any]:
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

    async def route(self, first: Any, deadline: Deadline | None = None) -> Link:
        """Return the link for a call that begins with a request: to a node if that is possible.

        The call must send `Link.metadata`, and pass its error to `find_cause`. If `Link.refused`
        holds, it must be made again, with None as the request here. Raises as `connect` does.
        """
        if sandbox := direct_sandbox(first):
            use_grpc()
            self._enter_loop()
            method = METHODS[first.DESCRIPTOR]
            connect = partial(self.connect, deadline)
            wait_s = min(deadline.left_s if deadline else self.timeout_s, self.timeout_s) / 2
            if link := await self._direct.find(sandbox, method, connect, wait_s):
                return link
        link = await self.connect(deadline)
        return self._choose_relay(link) if self._direct.is_blocked(sandbox) else link

    def _choose_relay(self, usual: Link) -> Link:
        """Return the link to a random control node, or `usual` until that link is connected."""
        address = random.choice(list({*self._addresses, *self._members.addresses}))  # noqa: S311
        if address == usual.address or usual.address not in self._addresses:
            return usual
        if SOCKET_PREFIX in address or SOCKET_PREFIX in usual.address:
            return usual
        relay = self._relays.get(address, 0.0)
        if not isinstance(relay, Link):
            if time.monotonic() < relay:
                return usual
            relay = self._relays[address] = self._new_link(address, usual.authorities)
        state = relay.channel.get_state(try_to_connect=True)
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self.discard_link(relay)
        return relay if state is grpc.ChannelConnectivity.READY else usual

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

    async def connect(self, deadline: Deadline | None = None) -> Link:
        """Return the link that is in use; open one if there is none.

        Raises:
            UnreachableError: No control node accepts a connection.
            ClientError: This process was forked after its parent had connected (FORKED), or another
                event loop uses the connection (OTHER_EVENT_LOOP).
        """
        use_grpc()
        self._enter_loop()
        while self._link is None:
            deadline = deadline or Deadline(self.timeout_s)
            if self._connecting is None:
                self._connecting = ended = asyncio.Event()
                try:
                    return await self._use(await self._open(deadline), deadline)
                finally:
                    self._connecting = None
                    ended.set()
            try:
                await wait_for(self._connecting.wait(), deadline.left_s)
            except asyncio.TimeoutError:
                raise UnreachableError("no answer from any control node") from None
        return self._link

    async def _use(self, link: Link, deadline: Deadline) -> Link:
        """Give a new link to all calls if it connects. Otherwise only the caller gets its error.

        Thousands of calls that fail and retry would keep gRPC too busy to finish any handshake.
        """
        if not await is_connected(link.channel, min(deadline.left_s, self.timeout_s)):
            self._addresses.append(self._addresses.pop(0))
            return link
        self._link = link
        # Without TLS the list of control nodes is not stored, so a short program has no use for it.
        self._schedule_member_refresh(0.0 if self.config.uses_tls else 1.0)
        if self.region and self._search is None:
            self._search = asyncio.get_running_loop().create_task(self._go_direct(link))
        return link

    def _schedule_member_refresh(self, delay_s: float) -> None:
        """Schedule a refresh of the list of control nodes. The timer holds no strong reference."""
        loop = asyncio.get_running_loop()
        weak_self = ref(self)

        def ask() -> None:
            if (alive := weak_self()) is not None and alive._link is not None:
                alive._member_refresh = loop.create_task(alive._refresh_members(alive._link))

        if self._timer is not None:
            self._timer.cancel()
        self._timer = loop.call_later(delay_s, ask)

    async def _refresh_members(self, link: Link) -> None:
        if link.address.startswith(SOCKET_PREFIX):
            return
        self._schedule_member_refresh(ASK_INTERVAL_S)
        if not self._members.are_old or link.address not in self._addresses:
            return
        # Explicit metadata replaces the channel's metadata, so the call is not sent to another
        # region.
        token = self.config.token
        metadata = (("authorization", f"Bearer {token}") if token else ("prism-region", HERE),)
        request = cluster_pb2.ListControlNodesRequest()
        with suppress(grpc.RpcError):
            answer = await link.stubs.cluster.ListControlNodes(
                request, timeout=ASK_INTERVAL_S, metadata=metadata
            )
            addresses = [node.api_address for node in answer.control_nodes]
            # Behind a tunnel or a proxy, these addresses may belong to unrelated servers.
            if link.authorities is not None or link.address in addresses:
                self._members.update(addresses)

    async def _go_direct(self, link: Link) -> None:
        """Send later calls straight to the region, if this machine can reach it.

        Until then, and if the direct route fails later, the configured control nodes forward the
        calls.
        """
        request = region_pb2.ListRegionsRequest()
        with suppress(grpc.RpcError):
            answer = await link.stubs.regions.ListRegions(request, timeout=self.timeout_s)
            region = next((each for each in answer.regions if each.is_here), region_pb2.Region())
            if link.address in region.api_addresses or link.address.startswith(SOCKET_PREFIX):
                return
            # If the user has configured a file with certificate authorities, trust no other
            # authorities.
            advertised = Authorities(region.authority.encode()) if region.authority else None
            authority = self._authorities or advertised
            for address in region.api_addresses:
                # From this machine, the address may belong to an unrelated server, which must not
                # get the token.
                if authority is None and not (is_local(address) and is_local(link.address)):
                    continue
                direct = self._new_link(address, authority)
                with suppress(grpc.RpcError):
                    await direct.stubs.regions.ListRegions(request, timeout=_DIRECT_TIMEOUT_S)
                    self._former_link = self._link
                    self._link = direct
                    return
                await direct.channel.close()

    def _enter_loop(self) -> None:
        """Use the connection in the running event loop from now on."""
        loop = asyncio.get_running_loop()
        if loop is self._loop:
            return
        if self._loop is not None and not self._loop.is_closed():
            raise ClientError(
                "this object belongs to another event loop, which still runs: use it there, or "
                "create another one here",
                reason="OTHER_EVENT_LOOP",
            )
        self._loop = loop
        self._link = None
        self._connecting = None
        self._search = self._former_link = self._timer = self._member_refresh = None
        self._direct.reset()
        self._relays = {}
        # An event loop closes its asynchronous generators before it ends. gRPC would print errors
        # if its channels were still open then.
        self._closing = self._close_at_end()
        with suppress(StopIteration):
            self._closing.__anext__().send(None)

    async def _close_at_end(self) -> AsyncGenerator[None, None]:
        try:
            yield
        finally:
            # The connection refers to its loop, so the weak key alone would never free the entry.
            if _shared.get(loop := asyncio.get_running_loop()) is self:
                del _shared[loop]
            await self.close()

    async def _open(self, deadline: Deadline) -> Link:
        connect_deadline = Deadline(min(self._connect_timeout_s, deadline.left_s))
        backoff = Backoff()
        problems: dict[str, str] = {}
        while True:
            self._addresses += (a for a in self._members.addresses if a not in self._addresses)
            timeout_s = min(_CONNECT_ATTEMPT_S, max(connect_deadline.left_s, 0.05))
            candidates = list(self._addresses)
            while address := await first_reachable(candidates, timeout_s, problems):
                try:
                    authorities = await self._authorities_at(address)
                except UntrustedError as error:
                    problems[address] = f"it {error.message.removeprefix(f'{address} ')}"
                    candidates.remove(address)
                    continue
                first = self._addresses.index(address)
                self._addresses = self._addresses[first:] + self._addresses[:first]
                return self._new_link(address, authorities)
            delay_s = backoff.next_s()
            if delay_s >= connect_deadline.left_s:
                if self.config.hides_addresses:
                    raise UnreachableError("no answer from any control node")
                attempts = ", ".join(f"{address} ({why})" for address, why in problems.items())
                source = _SOURCES[self._address_source]
                raise UnreachableError(f"no answer from {attempts}{source}")
            await asyncio.sleep(delay_s)

    async def _authorities_at(self, address: str) -> Authorities | None:
        """Return the certificate authorities to trust at an address; None without TLS.

        Raises:
            UntrustedError: The server does not have the authority that the token names.
        """
        fingerprint = self.config.fingerprint
        if self._authorities or not fingerprint or address.startswith(SOCKET_PREFIX):
            return self._authorities
        return await find_authority(address, fingerprint, _DIRECT_TIMEOUT_S)

    def _new_link(self, address: str, authorities: Authorities | None) -> Link:
        channel = open_channel(address, authorities, self.config.metadata)
        return Link(address, channel, Stubs(channel), authorities)

    def discard_link(self, link: Link) -> None:
        """Use the next address for new calls, because this link has failed.

        Does nothing if another call has done this already.
        """
        if self._relays.get(link.address) is link:
            self._relays[link.address] = time.monotonic() + _RELAY_PAUSE_S
        if self._link is not link:
            return
        self._link = None
        if link.address in self._addresses:
            self._addresses.append(self._addresses.pop(0))
        # The direct route to the region has failed. Another of its control nodes may work.
        else:
            self._search = None

    async def close(self) -> None:
        """Close the connection and cancel its calls. A later call opens a new one."""
        if self._search is not None:
            self._search.cancel()
            self._search = None
        if self._member_refresh is not None and not self._member_refresh.done():
            await asyncio.wait((self._member_refresh,), timeout=_CLOSE_WAIT_S)
            self._member_refresh.cancel()
        if self._timer is not None:
            self._timer.cancel()
        await self._direct.close()
        links = self._link, self._former_link, *self._relays.values()
        self._link = None
        self._former_link = None
        self._relays = {}
        for link in links:
            if isinstance(link, Link):
                await link.channel.close()
        for region in list(self._regions.values()):
            await region.close()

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

    def _count_recoveries(self, error: RemoteError) -> RemoteError:
        count = error.metadata.get("recoveries", "")
        sandbox_id = error.metadata.get("sandbox_id")
        if sandbox_id and is_integer(count) and not is_background.get():
            self._record_recoveries(sandbox_id, parse_integer(count))
            self._durable_steps.pop(sandbox_id, None)  # if that step is lost, the error says so
        return error

    @contextmanager
    def reporting_if_raised(self, sandbox_id: str) -> Iterator[None]:
        """Count a recovery as reported only if its error leaves the block.

        For a block that can drop an error: it has tasks, or cleans up after another error. The next
        call then gets the report again.
        """
        token = is_background.set(True)
        try:
            try:
                yield
            finally:
                is_background.reset(token)
        except RemoteError as error:
            if error.metadata.get("sandbox_id") == sandbox_id:
                self._count_recoveries(error)
            raise

    def note_durable_step(self, sandbox_id: str, step: int) -> None:
        """Remember the `durable_step` of a response, so that a later call notices its loss."""
        if sandbox_id in self.recoveries and step > self._durable_steps.get(sandbox_id, 0):
            self._durable_steps[sandbox_id] = step

    def known_recoveries(self, sandbox: sandbox_pb2.Sandbox) -> str:
        """Return the value of `KNOWN_RECOVERIES` for a call to a sandbox.

        The record of the first call gives the initial value. Later records do not count, because a
        program that lists sandboxes or connects again has not seen an error. The record also tells
        where the sandbox runs.
        """
        self._direct.learn(sandbox)
        can_recover = sandbox.spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE
        if (can_recover or sandbox.recoveries) and sandbox.id not in self.recoveries:
            self._record_recoveries(sandbox.id, sandbox.recoveries)
        epoch = self.recoveries.get(sandbox.id, 0)
        step = self._durable_steps.get(sandbox.id)
        return f"{epoch}.{step}" if step else str(epoch)

    def _record_recoveries(self, sandbox_id: str, count: int) -> None:
        """Record how many recoveries of a sandbox this program has seen."""
        self.recoveries[sandbox_id] = count
        # After an eviction, at worst a recovery is reported twice.
        if len(self.recoveries) > _RECOVERIES_MAX:
            del self.recoveries[oldest := next(iter(self.recoveries))]
            self._durable_steps.pop(oldest, None)


def _sandbox_of(request: Any) -> str:
    """Return the sandbox that a request of SandboxService uses or changes; otherwise ""."""
    is_own = request.DESCRIPTOR.file is sandbox_pb2.DESCRIPTOR
    only_looks = isinstance(request, sandbox_pb2.GetSandboxRequest)
    return getattr(request, "sandbox", "") if is_own and not only_looks else ""


#: The connections that were pickled or unpickled, by their keys.
_pickled: WeakValueDictionary[bytes, Connection] = WeakValueDictionary()
#: The shared connection of each event loop.
_shared: WeakKeyDictionary[asyncio.AbstractEventLoop, Connection] = WeakKeyDictionary()


@contextmanager
def send_known_recoveries(recoveries: int | str | None) -> Iterator[None]:
    """Let the calls in the block fail if a recovery after the first `recoveries` has lost anything.

    The outermost block decides. So retries send the same number, even if another task has received
    the error in the meantime. None sends no number.
    """
    metadata = extra_metadata.get()
    if recoveries is not None and KNOWN_RECOVERIES not in dict(metadata):
        metadata = (*metadata, (KNOWN_RECOVERIES, str(recoveries)))
    token = extra_metadata.set(metadata)
    try:
        yield
    finally:
        extra_metadata.reset(token)


async def complete(
    cleanup: Callable[[], Awaitable[object]], after: BaseException | None = None
) -> PrismError | None:
    """Run a cleanup to its end, even if it is cancelled. Its error never replaces a cancellation.

    `asyncio.run` cancels all tasks when the main task fails, including tasks that are already
    cleaning up. A cancelled scope of anyio cancels its tasks repeatedly.

    Args:
        cleanup: Starts the cleanup.
        after: An earlier error that the caller is about to raise. A cancellation that the caller
            handles in `except` or `finally` counts as such an error too.

    Returns:
        The error of the cleanup, if there is an earlier error. Without one, it is raised instead.
    """
    has_earlier_error = after is not None or isinstance(sys.exc_info()[1], asyncio.CancelledError)
    cancelled: asyncio.CancelledError | None = None
    # Run the cleanup a second time if `asyncio.run` has cancelled the cleanup task itself.
    for _ in range(2):
        work = asyncio.gather(cleanup())
        while not work.done():
            try:
                await asyncio.wait((work,))
            except asyncio.CancelledError as error:
                cancelled = error
        if not isinstance(work.exception(), asyncio.CancelledError):
            break
    if cancelled is not None:
        raise cancelled
    if has_earlier_error and isinstance(failure := work.exception(), PrismError):
        return failure
    work.result()
    return None


async def cancel_and_wait(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait for their end, even if the caller is cancelled. Drop their errors."""
    for task in tasks:
        task.cancel()
    await join(asyncio.gather(*tasks, return_exceptions=True))


class CleanupStack(AsyncExitStack):
    """An exit stack whose failed calls to the cluster do not replace the block's cancellation."""

    async def __aexit__(self, kind: Any, error: Any, trace: Any, /) -> bool:
        try:
            return bool(await super().__aexit__(kind, error, trace))
        except PrismError:
            if not isinstance(error, asyncio.CancelledError):
                raise
            return False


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
