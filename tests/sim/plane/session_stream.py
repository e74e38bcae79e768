"""A simulated AgentGateway.Session stream, with the interface that grpc.aio gives the agent."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio
from prism.agent.v1 import agent_pb2

from prism_contract.errors import PrismError
from prism_contract.rpc.status import DETAILS_KEY, code_from_number, to_status
from prism_control.state.machine import Machine

if TYPE_CHECKING:
    from tests.sim.plane.agent import SimAgent
    from tests.sim.plane.member import SimMember
    from tests.sim.plane.plane import Plane

#: How long keepalive takes to end a stream over a blocked link.
_KEEPALIVE_S = (0.5, 4.0)


class _Pipe:
    """One direction of a stream."""

    def __init__(self, plane: Plane, sender: str, receiver: str) -> None:
        self._plane = plane
        self._ends = (sender, receiver)
        self._messages: deque[Any] = deque()
        self._arrived = asyncio.Event()
        self._last_s = 0.0
        self.is_cut = False

    def put(self, message: Any) -> None:
        """Send a message. Messages arrive in order, or the stream breaks."""
        delay_s = self._plane.links.delay_s(*self._ends)
        if delay_s is None or self.is_cut:
            # A stream cannot lose a single message. After a loss nothing arrives until the stream
            # ends.
            self.is_cut = True
            return
        # Each message gets a later time, because timers with equal times may fire in any order.
        self._last_s = max(self._last_s + 1e-6, self._plane.loop.time() + delay_s)
        self._plane.loop.call_at(self._last_s, self._arrive, message)

    def _arrive(self, message: Any) -> None:
        self._messages.append(message)
        self._arrived.set()

    async def get(self) -> Any:
        """Wait for the next message."""
        while not self._messages:
            self._arrived.clear()
            await self._arrived.wait()
        return self._messages.popleft()


class SessionCall:
    """One call of AgentGateway.Session or RenewLease."""

    def __init__(self, plane: Plane, agent: SimAgent, member: SimMember) -> None:
        self._plane = plane
        self._agent = agent
        self._member = member
        self._member_epoch = member.epoch
        self._up = _Pipe(plane, agent.name, member.name)
        self._down = _Pipe(plane, member.name, agent.name)
        self._failure: grpc.aio.AioRpcError | None = None
        self._ended = asyncio.Event()
        self._answered = asyncio.Event()
        self._server: asyncio.Task[None] | None = None
        self._is_started = False
        if not member.is_running:
            self._fail(grpc.StatusCode.UNAVAILABLE, "connection refused")
        plane.calls.append(self)

    # ── the agent's side ─────────────────────────────────────────────────────────────────────

    async def write(self, message: Any) -> None:
        """Send a message from the agent to the member."""
        if self._failure is not None:
            if not self._is_started:
                raise self._failure
            raise asyncio.InvalidStateError("the stream has ended")
        copy = type(message)()
        copy.CopyFrom(message)
        if not self._is_started:
            self._is_started = True
            self._server = self._plane.loop.create_task(self._serve())
        self._up.put(copy)
        await asyncio.sleep(0)

    async def read(self) -> Any:
        """Return the next message from the member, or EOF at the end of the stream."""
        get = self._plane.loop.create_task(self._down.get())
        end = self._plane.loop.create_task(self._ended.wait())
        try:
            await asyncio.wait((get, end), return_when=asyncio.FIRST_COMPLETED)
        finally:
            get.cancel()
            end.cancel()
        if get.done() and not get.cancelled():
            return get.result()
        return grpc.aio.EOF

    def cancel(self) -> None:
        """Cancel the call."""
        self._fail(grpc.StatusCode.CANCELLED, "cancelled")
        if self._server is not None:
            self._server.cancel()

    async def code(self) -> grpc.StatusCode:
        """Wait until the call ends, and return its status code."""
        await self._ended.wait()
        if self._failure is None:
            raise RuntimeError("a call that has not ended")
        return self._failure.code()

    async def initial_metadata(self) -> Any:
        """Wait until the member has accepted the registration, or the call has ended."""
        await self._answered.wait()
        return grpc.aio.Metadata()

    async def trailing_metadata(self) -> Any:
        """Return the metadata of the error."""
        return self._failure.trailing_metadata() if self._failure else grpc.aio.Metadata()

    async def details(self) -> str:
        """Return the text of the error."""
        return (self._failure.details() if self._failure else "") or ""

    # ── connection failures ────────────────────────────────────────────────────────────────────

    @property
    def has_ended(self) -> bool:
        """Whether the call has ended on the agent's side."""
        return self._failure is not None

    def check(self) -> None:
        """End the call if the member has restarted or the link is blocked.

        A blocked link ends the call only after the keepalive timeout.
        """
        if self.has_ended:
            return
        if self._member_epoch != self._member.epoch:
            self._fail(grpc.StatusCode.UNAVAILABLE, "connection reset")
            if self._server is not None:
                self._server.cancel()
            return
        links = self._plane.links
        names = (self._agent.name, self._member.name)
        open_both_ways = links.is_open(*names) and links.is_open(*reversed(names))
        if self._up.is_cut or self._down.is_cut or not open_both_ways:
            self._up.is_cut = self._down.is_cut = True
            delay_s = self._plane.random.uniform(*_KEEPALIVE_S)
            self._plane.loop.call_later(delay_s, self._break)

    def _break(self) -> None:
        self._fail(grpc.StatusCode.UNAVAILABLE, "keepalive timed out")
        if self._server is not None:
            self._server.cancel()

    def _fail(self, code: grpc.StatusCode, text: str, metadata: Any = None) -> None:
        if self._failure is None:
            nothing = grpc.aio.Metadata()
            self._failure = grpc.aio.AioRpcError(
                code, nothing, nothing if metadata is None else metadata, details=text
            )
            self._ended.set()
            self._answered.set()

    # ── the member's side ────────────────────────────────────────────────────────────────────

    async def _serve(self) -> None:
        first = await self._up.get()
        dispatcher = self._member.dispatcher
        if dispatcher is None or self._member_epoch != self._member.epoch:
            self._fail(grpc.StatusCode.UNAVAILABLE, "connection reset")
            return

        is_renewal = isinstance(first, agent_pb2.RenewLeaseRequest)

        async def requests() -> AsyncIterator[Any]:
            if is_renewal:
                yield first
            while True:
                yield await self._up.get()

        async def write(response: Any) -> None:
            data = response.SerializeToString()
            self._down.put(type(response).FromString(data))
            await asyncio.sleep(0)

        names = f"{self._agent.name}-{self._member.name}"
        self._answered.set()
        try:
            if is_renewal:
                await dispatcher.renew_lease(requests(), write, lambda: Machine().tokens)
            else:
                self._plane.trace("register", names, len(first.register.sandboxes))
                await dispatcher.serve(first.register, requests(), write)
        except* (PrismError, TimeoutError) as group:
            error = first_error(group)
            self._plane.trace("refuse", names, error)
            if not isinstance(error, PrismError):
                error = PrismError(str(error))
            status = to_status(error)
            metadata = grpc.aio.Metadata((DETAILS_KEY, status.SerializeToString()))
            delay_s = self._plane.links.delay_s(self._member.name, self._agent.name)
            if delay_s is None:
                self._down.is_cut = True
            else:
                self._plane.loop.call_later(
                    delay_s, self._fail, code_from_number(status.code), status.message, metadata
                )
        else:
            self._fail(grpc.StatusCode.OK, "")


def first_error(group: BaseException) -> BaseException:
    """Return the first error of an exception group, however deeply it is nested."""
    error = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


class SessionChannel:
    """Replaces the gRPC channel of an agent's stub."""

    def __init__(self, plane: Plane, agent: SimAgent, address: str) -> None:
        self._plane = plane
        self._agent = agent
        self._member = plane.member_named(address.partition(":")[0])

    def stream_stream(self, path: str, *_: object, **__: object) -> Any:
        """Return a function that starts a call."""
        return lambda: SessionCall(self._plane, self._agent, self._member)

    def unary_unary(self, path: str, *_: object, **__: object) -> None:
        """Return nothing: simulated agents have no certificates to renew."""

    async def close(self) -> None:
        """Do nothing: there is no connection to close."""
