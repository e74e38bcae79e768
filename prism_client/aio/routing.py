"""Finds a control node that answers, keeps the link to it, and chooses the link for each call."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import ref

import grpc
import grpc.aio

from prism_client.aio.channels import find_authority, first_reachable, is_connected, open_channel
from prism_client.aio.direct import DirectPath, direct_sandbox
from prism_client.aio.links import Link, Stubs
from prism_client.compat import wait_for
from prism_client.config import SOCKET_PREFIX, AddressSource, ClientConfig
from prism_client.errors import ClientError, UnreachableError
from prism_client.failures import Deadline
from prism_client.forks import use_grpc
from prism_client.members import ASK_INTERVAL_S, members_of
from prism_contract import limits
from prism_contract.addresses import is_local
from prism_contract.backoff import Backoff
from prism_contract.direct import METHODS
from prism_contract.regions import HERE, is_region_pattern
from prism_contract.rpc.trust import Authorities, UntrustedError

#: The client tries the next address if one does not accept a connection in this time.
_CONNECT_ATTEMPT_S: Final = limits.CONNECT_TIMEOUT_S
#: Timeout for the first contact with a server that may be far away, including handshakes.
_DIRECT_TIMEOUT_S: Final = 5.0
#: How long `close` waits for the list of control nodes, so that the list is stored for the next
#: program.
_CLOSE_WAIT_S: Final = 0.1
#: How long a control node that has failed gets no calls to pass on to nodes.
_RELAY_PAUSE_S: Final = 30.0
_SOURCES: Final[dict[AddressSource, str]] = {
    "argument": "",
    "PRISM_API": ", as set in PRISM_API",
    "context file": ", as set in the context file",
    "default": ", the default addresses",
}


class Router:
    """The links of a connection: to control nodes, and straight to the nodes of sandboxes.

    Attributes:
        config: The addresses and credentials of the cluster.
        timeout_s: Timeout for each call.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.config = config
        self.timeout_s = config.timeout_s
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
        #: Is set when the current attempt to connect ends; None if there is no attempt.
        self._connecting: asyncio.Event | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._closing: AsyncGenerator[None, None] | None = None

    @property
    def region(self) -> str:
        """The name of the region that serves all calls. Empty if the cluster chooses."""
        region = self.config.region
        return "" if region == HERE or is_region_pattern(region) else region

    @property
    def address(self) -> str:
        """The address that is in use, or is tried next."""
        return self._addresses[0] if self._link is None else self._link.address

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
        from prism.cluster.v1 import cluster_pb2  # a short program never needs it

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
        from prism.region.v1 import region_pb2  # most programs never need it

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
            await self._leave_loop()

    async def _leave_loop(self) -> None:
        """Clean up before the event loop ends."""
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
