"""The agent's side of a parser: starts it, counts its memory, and ends it."""

import asyncio
import contextlib
import signal
import socket
from collections.abc import AsyncIterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import IO, Final, Literal

from prism_agent.data.workers.parent import Parent
from prism_agent.linux.project_processes import charged

_parent: Final = Parent("prism_agent.network.parsers.main")
#: The parent forks one process at a time, and lookups should not wait for other blocking work.
_thread: Final = ThreadPoolExecutor(1, "parsers")


def prepare_parsers() -> None:
    """Start the process from which parsers are forked, and do not wait for it."""
    _thread.submit(_parent.prepare, "dns")


@contextlib.asynccontextmanager
async def run_parser(
    task: Literal["dns", "mark"], project: str, sandbox: socket.socket, kind: socket.SocketKind
) -> AsyncIterator[socket.socket]:
    """Run a parser during the block, and return the connection to it. Raises an OSError.

    Args:
        task: What it parses.
        project: Pays for its memory.
        sandbox: Has its input. The caller keeps this socket.
        kind: The type of the connection.
    """
    own, other = socket.socketpair(socket.AF_UNIX, kind)
    with own:
        own.setblocking(False)
        # The sockets must stay open for the thread, also if this task is cancelled.
        with contextlib.ExitStack() as stack:
            ends = [stack.enter_context(other), stack.enter_context(sandbox.dup())]
            forking = _thread.submit(_parent.fork, task, [it.fileno() for it in ends])
            opened = stack.pop_all()
        forking.add_done_callback(lambda _: opened.close())
        try:
            process = await asyncio.wrap_future(forking)
            with charged("parser", project, process.fileno()):
                yield own
        finally:
            forking.add_done_callback(_kill)


def _kill(forking: Future[IO[bytes]]) -> None:
    if not forking.cancelled():
        with contextlib.suppress(OSError), forking.result() as process:
            signal.pidfd_send_signal(process.fileno(), signal.SIGKILL)
