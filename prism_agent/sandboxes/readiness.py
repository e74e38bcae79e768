"""Holds the first calls after a start until the start command is ready.

The state READY does not wait: a broken server must not hold a start slot or delay a recovery.
"""

import asyncio
import contextlib
import copy
from collections.abc import Callable, Iterator
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError
from prism_agent.guest.ports.forward import PortForward
from prism_agent.linux.cpu_load import is_any_runnable, read_idle_time
from prism_agent.sandboxes import start_command
from prism_agent.sandboxes.execs.cpu import OVERLOAD_SHARE, THREADS_MAX, CpuWait
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.start_command import MAIN_ID
from prism_agent.sandboxes.failed_reads import FailedReads
from prism_agent.sandboxes.handle import ReadyWait, SandboxHandle
from prism_agent.sandboxes.history.programs import find_sessions
from prism_agent.sandboxes.history.texts import read_output
from prism_agent.sandboxes.state import AgentState
from prism_contract.causes import NODE_OVERLOADED, explain_unavailable_data
from prism_contract.errors import NotFoundError, PrismError, SandboxGoneError, WrongStateError
from prism_contract.names import generate_id
from prism_contract.reasons import RECREATE
from prism_contract.threads import run_in_thread
from prism_daemon_base.hedging import check_hedged

#: The pause between two checks is a tenth of the time so far, but at least this long.
_PAUSE_MIN_S: Final = 0.01
#: Bounds that pause, so that the end of a slow start is noticed soon.
_PAUSE_MAX_S: Final = 0.25
#: A check gets this time even if the timeout is nearly over.
_CHECK_MIN_S: Final = 1.0
#: The end of an output in an error, which must fit into the headers of a response.
_OUTPUT_BYTES: Final = 300


class Readiness:
    """Runs readiness checks. The waiting calls take turns at that, so there is no task.

    Args:
        state: The sandboxes on this node.
        failed_reads: Says whether the node is to blame for a failure.
        require_running: Raises the error for a call to a sandbox that does not run.
        open_forward: Returns a new forward to a port of a sandbox.
    """

    def __init__(
        self,
        state: AgentState,
        failed_reads: FailedReads,
        require_running: Callable[[str], object],
        open_forward: Callable[[str], PortForward],
    ) -> None:
        self._state = state
        self._failed_reads = failed_reads
        self._require_running = require_running
        self._open_forward = open_forward

    async def wait(self, sandbox_id: str, request_id: str | None = None) -> None:
        """Wait until the start command of a sandbox is ready, or has failed.

        Args:
            sandbox_id: The sandbox.
            request_id: That of a command. Only commands get the failure: those that have waited for
                it, and a retry. Later ones run, so that they can repair the server.

        Raises:
            PrismError: The start command has failed, or the sandbox does not run.
        """
        if (handle := self._state.handles.get(sandbox_id)) is None:
            return
        has_waited = handle.record.awaits_ready
        while handle.record.awaits_ready:
            wait = handle.ready_wait = handle.ready_wait or ReadyWait()
            with handle.execs.activity.in_use():
                async with wait.lock:
                    if request_id is None and wait.failure and handle.ready_wait is wait:
                        return
                    await self._take_turn(handle, wait, request_id)
        last = handle.ready_wait
        is_retry = last and request_id and request_id == last.request_id
        if last and last.failure and request_id is not None and (has_waited or is_retry):
            raise copy.copy(last.failure)

    async def replace(self, sandbox_id: str) -> None:
        """Replace the start command of a sandbox if it has changed, and wait for no check.

        Raises:
            PrismError: The sandbox does not run.
        """
        if (handle := self._state.handles.get(sandbox_id)) is not None:
            wait = handle.ready_wait = handle.ready_wait or ReadyWait()
            with handle.execs.activity.in_use():
                async with wait.lock:
                    await self._replace(handle)

    async def _replace(self, handle: SandboxHandle) -> None:
        """Do the work of `replace`. The caller holds the lock of the wait."""
        record = handle.record
        if not record.must_replace_main:
            return
        self._require_running(record.sandbox_id)
        running = handle.running
        await start_command.end(handle)
        self._require_running(record.sandbox_id)
        if handle.running is running:  # otherwise a new start has run the new command
            await start_command.run_changed(handle)
            self._state.batch.put(record)

    async def _take_turn(
        self, handle: SandboxHandle, wait: ReadyWait, request_id: str | None
    ) -> None:
        """Check once, and then pause or decide. A new start or command makes the result void."""
        record = handle.record
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        if not record.awaits_ready or handle.ready_wait is not wait:
            return
        if record.must_replace_main:
            await self._replace(handle)
            return
        self._require_running(record.sandbox_id)
        if record.awaits_demand:
            try:
                await start_command.run(handle)
            except StartError as error:
                record.start_problem = str(error)
            record.awaits_demand = False
        left_s = handle.spec.start_command.ready_timeout.ToNanoseconds() / 1e9 - wait.spent_s
        with _measuring(handle, wait):
            crash = record.start_problem or await _describe_crash(handle)
            problem = record.start_problem or await self._check(handle, max(left_s, _CHECK_MIN_S))
            if problem and not crash and loop.time() - began_s < left_s:
                await asyncio.sleep(min(max(wait.spent_s / 10, _PAUSE_MIN_S), _PAUSE_MAX_S))
                return
        # If no command has run yet, all daemons are those of the start command.
        owns_daemons = record.start_sessions and not record.has_late_main
        sessions = await find_sessions(handle.execs) if owns_daemons else ()
        self._require_running(record.sandbox_id)
        if handle.ready_wait is not wait:
            return
        wait.failure = self._explain(handle, wait, crash, problem) if problem else None
        if not problem or request_id is not None:
            record.awaits_ready = False
            wait.request_id = request_id or ""
            record.start_sessions += sessions
            self._state.batch.put(record)

    async def _check(self, handle: SandboxHandle, timeout_s: float) -> str | None:
        """Return why the server is not ready; None if it is."""
        if not handle.spec.start_command.HasField("ready_check"):
            return None
        try:
            return await check_hedged(lambda: self._check_once(handle), timeout_s)
        except TimeoutError:
            return "the check has not ended"

    async def _check_once(self, handle: SandboxHandle) -> str | None:
        start = handle.spec.start_command
        try:
            if start.ready_command:
                return await self._run(handle, start.ready_command)
            async with self._open_forward(handle.record.sandbox_id) as forward:
                (await forward.open_connection(start.ready_port)).close()
        except PrismError as error:
            self._require_running(handle.record.sandbox_id)
            if error.origin == "cluster":
                raise
            return error.message
        return None

    async def _run(self, handle: SandboxHandle, command: str) -> str | None:
        argv = ["/bin/sh", "-c", command]
        execs = handle.execs
        start = sandbox_pb2.ExecStart(argv=argv, detach=True, helper=True)
        try:
            check = await execs.start(start, exec_id := generate_id("ex"))
            while check.running:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_PAUSE_MAX_S):
                        await check.wait()
                self._require_running(handle.record.sandbox_id)
            if check.lost:
                raise SandboxGoneError("the sandbox ended")
            return await _describe_failure(handle, check, "the check")
        finally:
            with contextlib.suppress(NotFoundError):
                execs.discard(execs.get(exec_id))

    def _explain(
        self, handle: SandboxHandle, wait: ReadyWait, crash: str | None, problem: str
    ) -> PrismError:
        why = crash or f"after {wait.spent_s:.0f} s, {problem}"
        error = WrongStateError(
            f"the server of sandbox {handle.record.wanted.name} is not ready, so the command was "
            f"not run (further commands will be): {why}",
            reason="SERVER_NOT_READY",
        )
        if self._failed_reads.since(handle, handle.record.mounted_s):
            return explain_unavailable_data(error)
        if not crash and wait.cpu_wait_s > OVERLOAD_SHARE * wait.spent_s:
            error.metadata |= {"cause": NODE_OVERLOADED, "retry": RECREATE}
            error.message += f" ({NODE_OVERLOADED}: it has waited for a CPU)"
        elif wait.has_only_image:
            error.metadata["origin"] = "caller"
        return error


@contextlib.contextmanager
def _measuring(handle: SandboxHandle, wait: ReadyWait) -> Iterator[None]:
    """Add the duration of the block to a wait, and the time in which the sandbox lacked a CPU."""
    footprint = handle.footprint
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    cpu_ns = footprint.cpu_ns() if footprint else None
    cpu = CpuWait(read_idle_time(), cpu_ns or 0, wait.was_runnable)
    timer: asyncio.TimerHandle

    def sample() -> None:
        nonlocal timer
        timer.cancel()
        timer = loop.call_later(2 * _PAUSE_MAX_S, sample)
        if footprint and cpu_ns is not None and handle.running:
            threads = footprint.threads
            cpu.add(read_idle_time(), footprint, lambda: is_any_runnable(threads()[-THREADS_MAX:]))

    timer = loop.call_later(2 * _PAUSE_MAX_S, sample)
    try:
        yield
    finally:
        sample()
        timer.cancel()
        wait.spent_s += loop.time() - began_s
        wait.cpu_wait_s += cpu.total_s
        wait.was_runnable = cpu.was_runnable


async def _describe_crash(handle: SandboxHandle) -> str | None:
    try:
        return await _describe_failure(handle, handle.execs.get(MAIN_ID), "the start command")
    except NotFoundError:
        return None


async def _describe_failure(handle: SandboxHandle, exec_: Exec, name: str) -> str | None:
    """Return how an exec has failed; None if it runs or has succeeded."""
    if (status := exec_.exit()) is None or not status.exit_code:
        return None
    text = f"{name} has ended with {status.reason or f'status {status.exit_code}'}"
    if handle.spec.secrets:  # errors get into logs
        return text
    output, _ = await run_in_thread(read_output, exec_, _OUTPUT_BYTES)
    output = output[-_OUTPUT_BYTES:]
    return f"{text}: {output.decode(errors='ignore').strip()!r}" if output else text
