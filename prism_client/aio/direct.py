"""The direct path: finds the node of a sandbox, and keeps links to nodes (docs/adr/0079).

All of this is a cache. A node refuses a call that it should not get, and a control node takes it.
"""

import asyncio
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from weakref import WeakSet

import grpc
from google.protobuf.empty_pb2 import Empty
from prism.direct.v1 import direct_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.channels import open_node_channel
from prism_client.aio.links import DirectCall, Link, NodeStubs
from prism_contract import direct
from prism_contract.addresses import is_local
from prism_contract.errors import PrismError
from prism_contract.rpc.status import from_rpc_error

#: How long a call with a grant waits for a new link. After that, a control node takes the call.
_WAIT_S: Final = 0.1
#: Timeout for a grant, and for the first answer of its node.
_TIMEOUT_S: Final = 10.0
#: A link without calls sends no pings. After this time, its node must answer a probe before a call.
_IDLE_S: Final = 5.0
#: Timeout for that probe. After it, a control node takes the call.
_PROBE_S: Final = 2.0
#: How long a sandbox uses the control plane after a failure.
_PAUSE_S: Final = 1.0
#: The same for a node that cannot be reached, and after a control node has given no grant.
_BLOCKED_S: Final = 60.0
#: The control plane must confirm the node of a sandbox after this time. Otherwise a hostile node
#: could answer forever for a sandbox that has left it. The last minute is for the renewal.
_ROUTE_S: Final = 600.0
#: A call that comes this close to the end of a route or of a link to a node starts its renewal.
_RENEWAL_S: Final = 60.0
#: A gateway runs for months. A forgotten sandbox costs one call.
_ROUTES_MAX: Final = 100_000
#: How many expired routes without a node are kept. A client of a gateway can invent any number.
_RECENT_ROUTES: Final = 1000
_ID: Final = re.compile(r"sb-[0-9a-f]{20}")
_PLACED: Final = (pb.SANDBOX_STATE_SCHEDULED, pb.SANDBOX_STATE_STARTING, pb.SANDBOX_STATE_READY)
#: The requests after which a sandbox must take no command, even if its node does not know yet.
_ENDING: Final = (
    pb.DeleteSandboxRequest,
    pb.StopSandboxRequest,
    pb.PauseSandboxRequest,
    pb.RestoreSandboxRequest,
)


class _Route(NamedTuple):
    """Where the calls to a sandbox go until a monotonic time: a node, or else the control plane."""

    until_s: float
    node_id: str = ""
    epoch: int = 0
    #: Whether the control plane gives this client no grant.
    is_blocked: bool = False


_UNKNOWN: Final = _Route(float("-inf"))


class _Asking(NamedTuple):
    """A request for a grant in progress. The task goes on to connect to the node."""

    task: asyncio.Task[None]
    answered: asyncio.Future[None]


@dataclass(eq=False)
class _Node:
    link: Link
    name: str
    #: The secret of the grant, in hexadecimal. Empty after the node has refused it.
    secret: str = field(repr=False)
    #: Monotonic time until which the node gets calls. A route alone does not prove that the node is
    #: still in the cluster, because it can come from an old record.
    until_s: float
    #: Monotonic time of the last call.
    used_s: float = field(default_factory=time.monotonic)

    async def is_silent(self, timeout_s: float) -> bool:
        """Return whether the node has stopped answering while its link was idle."""
        if time.monotonic() > self.used_s + _IDLE_S:
            stubs = NodeStubs(self.link.channel)
            metadata = ((direct.GRANT, self.secret),)
            try:
                await stubs.node.GetGrant(Empty(), timeout=timeout_s, metadata=metadata)
            except grpc.RpcError as error:
                if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    return True
        self.used_s = time.monotonic()
        return False

    @property
    def is_connected(self) -> bool:
        return self.link.channel.get_state() is grpc.ChannelConnectivity.READY


#: The nodes of all connections of this process. Each needs a file descriptor.
_all_nodes: WeakSet[_Node] = WeakSet()


def direct_sandbox(request: Any) -> str:
    """Return the id of the sandbox whose node can serve a call; empty if no node can."""
    if getattr(request, "DESCRIPTOR", None) not in direct.METHODS:
        return ""
    sandbox: str = getattr(request, "start", request).sandbox
    # Only the control plane knows what the name of a sandbox or of a snapshot means now.
    has_name = getattr(request, "since_object_id", None) == "" and request.since
    return sandbox if _ID.fullmatch(sandbox) and not has_name else ""


class DirectPath:
    """The routes and links of one connection.

    Its methods take `connect`, which returns the link to a control node. A stored reference would
    make a cycle, and keep the channels of a discarded connection open.
    """

    def __init__(self) -> None:
        self._routes: dict[str, _Route] = {}
        #: The number of routes at which `_set` drops old ones.
        self._routes_max = 2 * _RECENT_ROUTES
        self._nodes: dict[str, _Node] = {}
        #: The nodes that this client cannot use, with the monotonic time of the next attempt.
        self._blocked: dict[str, float] = {}
        #: The requests for grants in progress, by the id of a node or of a sandbox.
        self._asking: dict[str, _Asking] = {}
        #: False after a useless wait. So a firewall delays one call, and not one for each node.
        self._is_worth_waiting = True

    def learn(self, sandbox: pb.Sandbox) -> None:
        """Take the first route of a sandbox from its record. That saves a call."""
        if sandbox.id not in self._routes and sandbox.node_id and sandbox.state in _PLACED:
            until_s = time.monotonic() + _ROUTE_S
            self._set(sandbox.id, _Route(until_s, sandbox.node_id, sandbox.epoch))

    def observe(self, request: Any) -> None:
        """Forget the routes that a request to the control plane makes invalid."""
        is_batch = isinstance(request, pb.BatchDeleteSandboxesRequest)
        for each in request.requests if is_batch else (request,):
            if isinstance(each, _ENDING) and _ID.fullmatch(each.sandbox):
                self._set(each.sandbox, _Route(float("-inf")))

    def pause(self, call: DirectCall, *, drops_grant: bool) -> None:
        """Send the next calls of a sandbox to the control plane, because this one has failed."""
        self._set(call.sandbox, _Route(time.monotonic() + _PAUSE_S))
        if drops_grant and (node := self._nodes.get(call.node_id)):
            node.secret = ""

    def is_blocked(self, sandbox: str) -> bool:
        """Return whether all calls to a sandbox need a control node, and not only the next ones."""
        route = self._routes.get(sandbox, _UNKNOWN)
        return route.is_blocked or route.node_id in self._blocked

    async def find(
        self, sandbox: str, method: str, connect: Callable[[], Awaitable[Link]], timeout_s: float
    ) -> Link | None:
        """Return the link for one call to the node of a sandbox; None if there is none now.

        This waits up to `timeout_s` for a grant. A control node that is too busy to give one would
        not be faster with the call, and the calls of all sandboxes would keep it that busy.
        """
        route = self._routes.get(sandbox, _UNKNOWN)
        now_s = time.monotonic()
        if self._link(sandbox, method) is not None:
            if now_s > route.until_s - _RENEWAL_S:
                self._ask(sandbox, sandbox, connect)
            elif now_s > self._nodes[route.node_id].until_s - _RENEWAL_S:
                self._ask(route.node_id, sandbox, connect)
            if await self._nodes[route.node_id].is_silent(min(timeout_s, _PROBE_S)):
                self._ask(sandbox, sandbox, connect)  # it may be on another node by now
                return None
            return self._link(sandbox, method)
        is_known = now_s < route.until_s
        if is_known and (not route.node_id or now_s < self._blocked.get(route.node_id, now_s)):
            return None
        await connect()  # if it fails, the caller need not try again
        task, answered = self._ask(route.node_id if is_known else sandbox, sandbox, connect)
        await asyncio.wait((task, answered), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if self._is_worth_waiting and not (await asyncio.wait((task,), timeout=_WAIT_S))[0]:
            self._is_worth_waiting = False
        return self._link(sandbox, method)

    def _link(self, sandbox: str, method: str) -> Link | None:
        route = self._routes.get(sandbox, _UNKNOWN)
        now_s = time.monotonic()
        node = self._nodes.get(route.node_id)
        if node is None or now_s >= min(route.until_s, node.until_s) or not node.secret:
            return None
        if not node.is_connected:
            return None
        link = node.link
        metadata = (direct.GRANT, node.secret), (direct.EPOCH, str(route.epoch))
        call = DirectCall(sandbox, route.epoch, route.node_id, node.name, method)
        return Link(link.address, link.channel, link.stubs, link.authorities, metadata, call)

    def _set(self, sandbox: str, route: _Route) -> None:
        if len(self._routes) >= self._routes_max:
            newer = list(self._routes.items())[-_ROUTES_MAX // 2 :]
            now_s = time.monotonic()
            self._routes = {key: it for key, it in newer if it.node_id or it.until_s > now_s}
            self._routes.update(newer[-_RECENT_ROUTES:])
            self._routes_max = 2 * len(self._routes)
        self._routes.pop(sandbox, None)  # the newest route comes last
        self._routes[sandbox] = route

    def _ask(self, key: str, sandbox: str, connect: Callable[[], Awaitable[Link]]) -> _Asking:
        if key not in self._asking:
            answered = (loop := asyncio.get_running_loop()).create_future()
            task = loop.create_task(self._get_grant(sandbox, connect, answered))
            task.add_done_callback(lambda _: self._asking.pop(key, None))
            self._asking[key] = _Asking(task, answered)
        return self._asking[key]

    async def _get_grant(
        self, sandbox: str, connect: Callable[[], Awaitable[Link]], answered: asyncio.Future[None]
    ) -> None:
        before = self._routes.get(sandbox)
        request = direct_pb2.CreateGrantRequest(sandbox=sandbox)
        began_s = time.monotonic()
        try:
            control = await connect()
            grant = await control.stubs.grants.CreateGrant(request, timeout=_TIMEOUT_S)
        except (grpc.RpcError, PrismError):
            # A route that works stays valid until its end.
            if self._link(sandbox, "") is None:
                self._set(sandbox, _Route(time.monotonic() + _PAUSE_S))
            return
        answered.set_result(None)
        route = _Route(began_s + _ROUTE_S, grant.node_id, grant.epoch)
        # The response may be older than a delete of this client.
        if self._routes.get(sandbox) is before:
            self._set(
                sandbox, route if grant.node_id else _Route(began_s + _BLOCKED_S, is_blocked=True)
            )
        if not grant.node_id or began_s < self._blocked.get(grant.node_id, began_s):
            return
        if await self._connect(grant, control, route.until_s):
            self._blocked.pop(grant.node_id, None)
            self._is_worth_waiting = True
        else:
            self._nodes.pop(grant.node_id, None)
            self._blocked[grant.node_id] = time.monotonic() + _BLOCKED_S

    async def _connect(self, grant: direct_pb2.Grant, control: Link, until_s: float) -> bool:
        """Open the link to a node, unless there is one. Return whether the node has answered."""
        secret = grant.secret.hex()
        node = self._nodes.get(grant.node_id)
        if not secret or bool(grant.certified_name) != bool(control.authorities):
            return False
        # The loopback address of a node means something else on this machine.
        if is_local(grant.address) and not is_local(control.address):
            return False
        if node is not None and node.is_connected and node.link.address == grant.address:
            node.secret = secret
            node.until_s = until_s
            return True
        self._drop_unused()
        if len(_all_nodes) >= _descriptors_max() // 4:
            return False
        channel = open_node_channel(grant.address, grant.certified_name, control.authorities)
        link = Link(grant.address, channel, stubs := NodeStubs(channel), control.authorities)
        _all_nodes.add(node := _Node(link, grant.node_name, secret, until_s))
        try:
            await stubs.node.GetGrant(
                Empty(), timeout=_TIMEOUT_S, metadata=((direct.GRANT, secret),)
            )
        except grpc.RpcError as error:
            # A node without a lease refuses all grants, but usually not for long.
            if from_rpc_error(error).reason != direct.USE_CONTROL_PLANE:
                return False
        self._nodes[grant.node_id] = node
        return True

    def _drop_unused(self) -> None:
        """Forget nodes, which may be gone. Calls in progress keep their channel open."""
        old_s = time.monotonic() - _ROUTE_S
        self._nodes = {key: node for key, node in self._nodes.items() if node.until_s > old_s}
        self._blocked = {key: end_s for key, end_s in self._blocked.items() if end_s > old_s}

    def reset(self) -> None:
        """Drop all that belongs to an event loop, because that loop has ended."""
        self._nodes = {}
        self._asking = {}

    async def close(self) -> None:
        """Close the links, and cancel their calls."""
        nodes = list(self._nodes.values())
        asking = [it.task for it in self._asking.values()]
        self.reset()
        for task in asking:
            task.cancel()
        if asking:
            await asyncio.wait(asking)
        for node in nodes:
            await node.link.channel.close()


def _descriptors_max() -> int:
    count = 4096
    if sys.platform != "win32":
        count = os.sysconf("SC_OPEN_MAX")
    return count
