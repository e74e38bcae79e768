"""Forwards connections from a port of a sandbox to this machine.

`ReverseForward` announces connections, and `ForwardPort` takes each one. No message has the
target's address, so neither a sandbox nor a node can choose another one.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import Awaitable, Callable
from typing import Any, Final

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder, PortStream, forward_to_address
from prism_client.aio.recoveries import is_background
from prism_client.compat import TaskGroup
from prism_client.failures import Deadline, retry_delay_s
from prism_client.ports import check_port
from prism_contract.addresses import Address
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.reasons import REPEAT, has_trait
from prism_contract.rpc.status import RemoteError

logger = logging.getLogger(__name__)

#: An honest node announces fewer connections at a time.
_CONNECTIONS_MAX: Final = 256
#: Limit for the connections of all forwards, whose buffers take memory.
_TOTAL_MAX: Final = 8192
#: Half of the total is only for forwards with fewer connections than this.
_FEW_CONNECTIONS: Final = 4
#: How long a port may be in use at the start. The node may not know yet that a forward has ended.
_IN_USE_S: Final = 2.0
#: Time between two checks whether the forward listens, or has room for another connection.
_POLL_S: Final = 0.05

#: The connections of all forwards. The event loops of a process share its descriptors.
_all_tasks: Final[set[asyncio.Task[None]]] = set()


class ReverseForwarder:
    """Listens on a port of a sandbox while its block runs, and follows the sandbox to other nodes.

    Args:
        port: The port on the sandbox's loopback address.
        target: The address to connect to, or a function that serves a connection.
        on_error: Gets a message when a connection fails.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        port: int,
        target: Address | Callable[[PortStream], Awaitable[None]],
        on_error: Callable[[str], None] = logger.warning,
    ) -> None:
        self._connection = connection
        self._sandbox = sandbox
        self._target = target
        self._request = pb.ReverseForwardRequest(sandbox=sandbox.id, port=check_port(port))
        self._on_error = on_error
        #: The sandbox's recovery count when the node began to listen; -1 while no node listens.
        self._recoveries = -1
        self._error: PrismError | None = None
        self._has_listened = asyncio.Event()
        self._has_warned = False
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> "ReverseForwarder":
        #: Ends with the sandbox. Its result says why.
        self.ended = asyncio.get_running_loop().create_task(self._run())
        self.ended.add_done_callback(lambda _: self._has_listened.set())
        self._connection.before_exec.setdefault(self._sandbox.id, []).append(self._catch_up)
        async with contextlib.AsyncExitStack() as undo:
            undo.push_async_exit(self.__aexit__)
            await self._has_listened.wait()
            if self.ended.done():
                raise self.ended.result()
            undo.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        (waits := self._connection.before_exec[self._sandbox.id]).remove(self._catch_up)
        if not waits:
            del self._connection.before_exec[self._sandbox.id]
        self.ended.cancel()
        await asyncio.wait((self.ended,))

    async def _catch_up(self) -> None:
        """Wait until the port is open again, so that the next command does not find it closed."""
        deadline = Deadline(self._connection.timeout_s)
        known = self._connection.recoveries
        while self._recoveries < known.get(self._sandbox.id, 0) and not self.ended.done():
            if not deadline.left_s:
                if self._error is not None and has_trait(self._error.reason, "no_listener"):
                    raise self._error
                return  # the command has the same problem, and explains it
            await asyncio.sleep(_POLL_S)

    async def _run(self) -> PrismError:
        is_background.set(True)
        async with TaskGroup() as group:
            error = await self._keep_listening(group)
            for task in self._tasks:
                task.cancel()
        return error

    async def _keep_listening(self, group: TaskGroup) -> PrismError:
        backoff = Backoff()
        start = Deadline(self._connection.timeout_s)
        in_use = Deadline(_IN_USE_S)
        while True:
            try:
                await self._listen(group)
            except PrismError as error:
                self._error = error
                if self._has_listened.is_set():
                    may_retry = not _is_final(error)
                elif error.reason == "PORT_IN_USE":
                    may_retry = bool(in_use.left_s)
                else:
                    may_retry = bool(start.left_s) and retry_delay_s(error, backoff) is not None
                if not may_retry:
                    return error
            if self._recoveries >= 0:
                self._recoveries = -1
                backoff.reset()
            await asyncio.sleep(backoff.next_s())

    async def _listen(self, group: TaskGroup) -> None:
        responses: Any = self._connection.stream(
            lambda it: it.sandboxes.ReverseForward, self._request
        )
        async with contextlib.aclosing(responses):
            async for response in responses:
                if not response.connection:
                    self._recoveries = response.recoveries
                    self._error = None
                    self._has_listened.set()
                    continue
                await self._wait_for_room()
                self._tasks.add(task := group.create_task(self._forward(response.connection)))
                task.add_done_callback(self._tasks.discard)
                _all_tasks.add(task)
                task.add_done_callback(_all_tasks.discard)

    async def _wait_for_room(self) -> None:
        """Wait until this forward may have one more connection. Its first one never waits."""
        while own := len(self._tasks):
            total = _total_limit() if own < _FEW_CONNECTIONS else _total_limit() // 2
            if own < _CONNECTIONS_MAX and len(_all_tasks) < total:
                return
            if not self._has_warned:
                self._has_warned = True
                self._on_error(
                    f"{self._sandbox.name}:{self._request.port}: new connections wait, because "
                    f"{len(_all_tasks)} are open in this process; a higher `ulimit -n` allows more"
                )
            await asyncio.wait(self._tasks, timeout=_POLL_S, return_when=asyncio.FIRST_COMPLETED)

    async def _forward(self, accepted: str) -> None:
        name = f"{self._sandbox.name}:{self._request.port}"
        try:
            stream = await PortForwarder(self._connection, self._sandbox).take(accepted)
            with contextlib.closing(stream):
                if isinstance(self._target, Address):
                    await forward_to_address(stream, self._target)
                else:
                    await self._target(stream)
        except PrismError as error:
            if error.reason not in ("CANCELLED", "CONNECTION_RESET"):
                self._on_error(f"{name}: {error.message or error.reason}")
        except (OSError, UnicodeError) as error:
            self._on_error(f"{name}: cannot connect to {self._target}: {error}")


def _total_limit() -> int:
    """Return how many connections all forwards of this process may have."""
    if sys.platform != "win32":
        import resource

        if (files := resource.getrlimit(resource.RLIMIT_NOFILE)[0]) != resource.RLIM_INFINITY:
            # A connection takes two descriptors if its server is in this process too.
            return min(files // 3, _TOTAL_MAX)
    return _TOTAL_MAX


def _is_final(error: PrismError) -> bool:
    """Return whether the sandbox, or the right to use it, is gone for good."""
    if not isinstance(error, RemoteError) or error.retry == REPEAT:
        return False
    if error.status_code is grpc.StatusCode.NOT_FOUND and "ended" not in error.metadata:
        return True
    is_denied = error.reason in ("UNAUTHENTICATED", "PERMISSION_DENIED")
    return is_denied or error.metadata.get("state") in ("LOST", "DELETING", "DELETED")
