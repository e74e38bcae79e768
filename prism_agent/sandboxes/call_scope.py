"""Admits the calls of a sandbox: commands, file calls, watches, connections and listeners.

A call finds its sandbox, waits for a place, and finds the sandbox again. From then on it has a
`CallScope`, which gives everything back when the call or the sandbox ends.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable
from typing import Any, Final, Self, TypeAlias, TypeVar, cast

import grpc.aio

from prism_agent.guest.files.base import Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.ports.open_limits import OpenLimit
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.places import Places
from prism_contract import direct
from prism_contract.errors import NotFoundError, WrongStateError
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]
_Opened = TypeVar("_Opened", Files, PortForward)
_Entered = TypeVar("_Entered")

#: A call may wait for this part of its remaining time. In the rest it can run, or its client learns
#: why it has not.
_WAIT_SHARE: Final = 0.9


class CallScope:
    """The place of an admitted call. The end of a `with` block frees it, unless it was handed over.

    Args:
        handle: The sandbox of the call.
        places: Where the call has taken its place.
        is_use: Whether the sandbox counts as used meanwhile, for its idle timeout.
    """

    def __init__(self, handle: SandboxHandle, places: Places, *, is_use: bool) -> None:
        self.handle = handle
        self._held = contextlib.ExitStack()
        self._held.callback(places.release, handle.record.wanted.project, handle.record.sandbox_id)
        try:
            if is_use:
                self._held.enter_context(handle.execs.activity.in_use())
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._held.close()

    def close(self) -> None:
        """Free the place, unless it was handed over."""
        self._held.close()

    def enter_context(self, context: contextlib.AbstractContextManager[_Entered]) -> _Entered:
        """Enter a context, and leave it when the place is freed."""
        return self._held.enter_context(context)

    def hand_over(self, opened: _Opened, members: set[_Opened]) -> _Opened:
        """Keep the place until a file call or a forward ends, and keep that in `members` as long.

        `Connections.close` also frees the place, because the call's client may never read again.
        """
        members.add(opened)
        opened.at_end.callback(members.discard, opened)
        held = opened.at_end.enter_context(self._held.pop_all())
        self.handle.connections.places.add(held)
        held.callback(self.handle.connections.places.discard, held)
        return opened


class CallKind:
    """The calls of one kind on this node.

    Args:
        limit: How many may be open.
        is_use: Whether such a call counts as use of its sandbox, for the idle timeout.
    """

    def __init__(self, limit: OpenLimit, *, is_use: bool) -> None:
        self.places = Places(limit)
        self._is_use = is_use

    def admit_now(self, handle: SandboxHandle) -> CallScope:
        """Admit a call that must not wait. Raises a QueueFullError if no place is free."""
        if (scope := self.admit_if_free(handle)) is None:
            raise self.places.refusal(handle.record.wanted.project, handle.record.sandbox_id)
        return scope

    def admit_if_free(self, handle: SandboxHandle) -> CallScope | None:
        """Admit a call if a place is free, and otherwise return None."""
        if not self.places.take(handle.record.wanted.project, handle.record.sandbox_id):
            return None
        return CallScope(handle, self.places, is_use=self._is_use)

    async def admit(
        self,
        find: Callable[[], SandboxHandle],
        context: Context | None,
        wait_max_s: float = math.inf,
    ) -> CallScope:
        """Admit a call as soon as it is its turn.

        Args:
            find: Returns the sandbox, or raises an error if its state does not allow the call.
            context: The client's call. Without one, this is like `admit_now`.
            wait_max_s: A limit for the wait, besides the deadline of the call.

        Raises:
            TooManyCallsError: Too many calls wait already.
            QueueFullError: No place became free in time.
            SandboxGoneError: The sandbox has ended its calls during the wait.
        """
        handle = find()
        if context is None:
            return self.admit_now(handle)
        if (scope := self.admit_if_free(handle)) is not None:
            return scope
        owner = handle.record.wanted.project, handle.record.sandbox_id
        left_s = context.time_remaining()
        timeout_s = None if left_s is None else left_s * _WAIT_SHARE
        request_bytes = cast("ServerCall", context).request_bytes
        turn = asyncio.get_running_loop().create_future()
        with contextlib.ExitStack() as waiting:
            handle.connections.waiting[turn] = self.places.used.limit
            waiting.callback(handle.connections.waiting.pop, turn)
            waiting.enter_context(handle.execs.activity.in_use())
            await self.places.wait(*owner, turn, timeout_s, request_bytes, wait_max_s)
        with contextlib.ExitStack() as undo:
            scope = undo.enter_context(CallScope(handle, self.places, is_use=self._is_use))
            _check_again(find)
            undo.pop_all()
        return scope


def _check_again(find: Callable[[], SandboxHandle]) -> None:
    try:
        find()
    except (NotFoundError, WrongStateError):
        if caller.is_direct():  # only a control node knows whether the sandbox comes back
            raise direct.refusal() from None
        raise
