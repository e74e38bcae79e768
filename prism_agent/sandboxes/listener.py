"""A port inside a sandbox on which the node listens."""

import asyncio
import contextlib
from typing import Final

from prism_agent.guest.ports.forward import PortForward, port_in_use_error
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_contract.errors import PrismError, SandboxGoneError

#: The wait after a failure, which a hostile sandbox can repeat at will.
_RETRY_S: Final = 1.0


class Listener:
    """Listens on a port of a sandbox's loopback device, in each guest that the sandbox has here.

    Raises:
        WrongStateError: The node listens on this port already.
    """

    def __init__(self, handle: SandboxHandle, port: int) -> None:
        if handle.connections.listeners.setdefault(port, self) is not self:
            raise port_in_use_error(port, "caller")
        self.handle = handle
        self._port = port
        self.is_closed = False
        #: Closed with the listener.
        self.at_end = contextlib.ExitStack()
        #: Has the listening socket in the current guest.
        self._listening: PortForward | None = None
        #: The forward of the latest `accept`. The end of the guest interrupts it.
        self._latest: PortForward | None = None
        self._changed = asyncio.Event()
        self._opening = asyncio.Lock()

    async def open(self) -> None:
        """Listen in the current guest, if there is one. Raises PrismError and OSError."""
        async with self._opening:
            if self._listening or self.is_closed or (running := self.handle.running) is None:
                return
            with contextlib.ExitStack() as undo:
                forward = running.guest.connect(self.handle.execs.link)
                undo.callback(forward.close)
                await forward.listen(self._port)
                if self.handle.running is running and not self.is_closed:
                    self._listening = forward
                    undo.pop_all()

    async def reopen(self) -> None:
        """Like `open`, but after a failure `accept` tries again."""
        with contextlib.suppress(PrismError, OSError):
            await self.open()
        self._changed.set()

    def suspend(self) -> None:
        """Stop listening in the current guest."""
        if self._latest is not None:
            self._latest.end()
        if self._listening is not None:
            self._listening.close()
        self._listening = self._latest = None

    def close(self) -> None:
        """Stop listening for good."""
        if not self.is_closed:
            self.is_closed = True
            del self.handle.connections.listeners[self._port]
            self.suspend()
            self.at_end.close()
            self._changed.set()

    async def accept(self) -> PortForward:
        """Return the next connection, which the caller closes. For one task at a time.

        Raises:
            SandboxGoneError: The sandbox has left this node.
        """
        while not self.is_closed:
            if self.handle.record.phase is Phase.READY:
                await self.reopen()
            if (forward := await self._accept_in_guest()) is not None:
                return forward
            if self.is_closed or (self._listening and self.handle.running):
                continue
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_RETRY_S if self.handle.running else None):
                    await self._changed.wait()
        raise SandboxGoneError("the sandbox ended")

    async def _accept_in_guest(self) -> PortForward | None:
        if (listening := self._listening) is None or (running := self.handle.running) is None:
            return None
        with contextlib.suppress(PrismError, OSError), contextlib.ExitStack() as undo:
            forward = self._latest = running.guest.connect(self.handle.execs.link)
            undo.callback(forward.close)
            await forward.accept(listening, self._port)
            undo.pop_all()
            return forward
        if self._listening is listening:
            self.suspend()
        return None
