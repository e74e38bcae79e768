"""A file call on a sandbox: a thread that runs as the sandbox's user, and its open files."""

import asyncio
import contextlib
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Concatenate, ParamSpec, TypeVar

from prism_agent.guest.files.base import FileAccess
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.user import become_user
from prism_agent.turns import ProjectWork
from prism_contract.errors import SandboxGoneError
from prism_contract.threads import start_in_thread
from prism_formats.checkpoints import StoppedError

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")


class FileCall:
    """Runs blocking functions on a `SandboxFiles`, one after the other, in a thread.

    Each call has its own thread, which ends with the call. The thread has given up the agent's
    privileges permanently, so it must never run work of another sandbox or of the agent.

    Args:
        root: Descriptor of the sandbox's root directory. The call closes it.
        uid: User on the host that the sandbox runs as; 0 if the agent does not run as root.
        access: The user and the directories of the call.
        ids: The ids of the sandbox's files, if their range does not begin at `uid`.
        project: The sandbox's project, whose threads take turns.

    Attributes:
        at_end: Closed when the call ends.
        ids: The ids of the sandbox's users.
        sets_capabilities: Whether the call may give capabilities to files. Set it before the first
            `run`.
    """

    def __init__(
        self,
        root: int,
        uid: int,
        access: FileAccess,
        ids: SandboxIds | None = None,
        project: str = "",
    ) -> None:
        self.ids = ids or SandboxIds(uid or os.geteuid())
        self.sets_capabilities = False
        self._uid = uid
        self._user = access.user
        self._work = ProjectWork(project)
        self._end_reason = "the sandbox ended"
        self._tree = SandboxFiles(root, self.ids, access.directory, access.home_user)
        self._executor = ThreadPoolExecutor(1, "prism-files")
        self._has_become_user = False
        self._closing: asyncio.Future[None] | None = None
        #: The descriptor and the future of a `wait_readable` in progress; None if there is none.
        self._awaited: tuple[int, asyncio.Future[None]] | None = None
        self.at_end = contextlib.ExitStack()

    async def run(
        self,
        work: Callable[Concatenate[SandboxFiles, _Parameters], _Result],
        *arguments: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> _Result:
        """Run a function in the call's thread, and return its result.

        Raises:
            InvalidArgumentError: The sandbox does not have the user of the call.
            SandboxGoneError: The call was ended, because the sandbox has ended.
        """
        return await self.start(work, *arguments, **named)

    def start(
        self,
        work: Callable[Concatenate[SandboxFiles, _Parameters], _Result],
        *arguments: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> "asyncio.Future[_Result]":
        """Like `run`, but the function runs even if nobody waits for it."""
        if self._closing is not None:
            raise SandboxGoneError(self._end_reason)

        def step() -> _Result:
            try:
                return self._work.run(lambda: self._run_in_thread(work, *arguments, **named))
            except StoppedError:
                raise SandboxGoneError(self._end_reason) from None

        # The sandbox can block the thread. It is safe to abandon, because `end` stops it, and
        # closes its files only after it has returned.
        return start_in_thread(step, pool=self._executor)

    async def wait_readable(self, descriptor: int) -> None:
        """Wait until one of the call's descriptors is readable. Must not run twice at once.

        Raises:
            SandboxGoneError: The call was ended, because the sandbox has ended.
        """
        if self._closing is None:
            loop = asyncio.get_running_loop()
            readable = loop.create_future()
            self._awaited = descriptor, readable
            loop.add_reader(descriptor, self._stop_waiting)
            try:
                await readable
            finally:
                self._stop_waiting()
        if self._closing is not None:
            raise SandboxGoneError(self._end_reason)

    def _stop_waiting(self) -> None:
        if self._awaited is not None:
            descriptor, readable = self._awaited
            self._awaited = None
            asyncio.get_running_loop().remove_reader(descriptor)
            if not readable.done():
                readable.set_result(None)

    def _run_in_thread(
        self,
        work: Callable[Concatenate[SandboxFiles, _Parameters], _Result],
        *arguments: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> _Result:
        if self._work.is_stopped:
            raise StoppedError
        self._begin_step()
        if not self._has_become_user:
            self._become_user()
            self._has_become_user = True
        return work(self._tree, *arguments, **named)

    def _begin_step(self) -> None:
        """Called in the thread before each function."""

    def _become_user(self) -> None:
        user = self._tree.find_user(self._user)
        become_user(self._uid, user, sets_capabilities=self.sets_capabilities)

    def end(self, why: str = "") -> "asyncio.Future[None]":
        """End the call. The returned future is done when the files of the sandbox are closed.

        A function that is running in the thread ends at its next checkpoint. The files are closed
        even if the caller cancels the future.

        Args:
            why: The error message for the caller; by default, that the sandbox ended.
        """
        if self._closing is None:
            self._end_reason = why or self._end_reason
            self._work.stop()
            # Stop before the thread closes the descriptor, whose number may be reused at once.
            self._stop_waiting()
            # Close the files in the thread, after its last function, since only it may use them.
            self._closing = start_in_thread(self._work.run, self._close, pool=self._executor)
            self._executor.shutdown(wait=False)
            self.at_end.close()
        return asyncio.shield(self._closing)

    def _close(self) -> None:
        with contextlib.suppress(OSError):
            self._tree.close()
