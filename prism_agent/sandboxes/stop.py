"""Stops and deletes sandboxes."""

import asyncio
import time
from collections.abc import Coroutine, Sequence
from contextlib import nullcontext
from typing import Any, Final

from prism_agent import limits
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.saved_machine import forget_memory
from prism_agent.reconciler.actions import Delete, ShortenGrace, Stop
from prism_agent.reconciler.model import UP, Desired, Phase, Sandbox
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.handle import GracePeriod, SandboxHandle
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.history.programs import update_losses
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.history.writer import StepWriter
from prism_agent.sandboxes.pause import PauseHandler
from prism_agent.sandboxes.reporter import Reporter
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.limits import GRACE_S_DEFAULT
from prism_contract.threads import run_in_thread

#: The fraction of the grace period that the lists for the last step may take.
_LIST_SHARE: Final = 0.5
#: The fraction of the grace period in which only the image's command is asked to stop.
_MAIN_SHARE: Final = 0.8
#: How long SIGTERM waits for the files of a step, which then becomes a gap. A virtual machine can
#: be slow on purpose, and must not hold up a preemption.
_FILES_WAIT_S: Final = 300.0
#: How often a stop that waits for the copy of its last step checks whether it must still wait.
_COPY_POLL_S: Final = 0.25


class StopHandler:
    """Performs `Stop`, `Delete` and `ShortenGrace`: SIGTERM, grace period, SIGKILL, cleanup."""

    def __init__(
        self,
        state: AgentState,
        pause_handler: PauseHandler,
        reporter: Reporter,
        histories: Histories,
    ) -> None:
        self._histories = histories
        self._state = state
        self._reporter = reporter
        self._pause_handler = pause_handler

    def stop(self, action: Stop | Delete) -> None:
        """Write the journal record of a sandbox, then stop or delete the sandbox."""
        handle = self._state.update_record(action.sandbox_id)
        if handle is None:
            return
        # Set now and not in `_stop`: a `ShortenGrace` may follow before that runs.
        now_s = asyncio.get_running_loop().time()
        grace_s = _length_s(handle, action.grace_s)
        grace = handle.grace = GracePeriod(grace_s, now_s + grace_s)
        history = self._histories.find(action.sandbox_id)
        if history and grace.length_s and handle.running and history.writer.has_unread_files():
            grace.has_begun = False
            grace.kill_at_s = now_s if history.writer.is_abandoned else now_s + _FILES_WAIT_S
        else:
            # The processes cannot end while they wait for their disk.
            handle.disk.interrupt_copy()
        delete = isinstance(action, Delete)
        if not delete:
            self._reporter.report(action.sandbox_id)
        self._state.batch.run_after_write(self._stop(handle, grace, delete))

    def shorten_grace(self, action: ShortenGrace) -> None:
        """Shorten the grace period of a stop in progress; never extend it."""
        handle = self._state.handles.get(action.sandbox_id)
        if handle is not None and (grace := handle.grace) is not None:
            grace_s = _length_s(handle, action.grace_s)
            deadline = asyncio.get_running_loop().time() + grace_s
            grace.length_s = min(grace.length_s, grace_s)
            if grace.has_begun or not grace.length_s:
                grace.kill_at_s = min(grace.kill_at_s, deadline)
            grace.shortened.set()

    async def _stop(self, handle: SandboxHandle, grace: GracePeriod, delete: bool) -> None:
        """Stop or delete a sandbox.

        Retry until no process runs, and for a delete no file is left.
        """
        state = self._state
        history = self._histories.find(handle.record.sandbox_id)
        if history is not None and not grace.has_begun:
            await self._wait_for_files(history, grace)
        if handle.running is None:
            await handle.connections.close()  # calls that read its files while it was stopped
        if handle.disk.is_copied or handle.running is None:
            # Wait until nothing uses the disk.
            async with handle.disk:
                pass
        monitor_task = handle.monitor_task
        handle.stop_monitoring()
        state.expiry.remove(handle.record.sandbox_id)
        if monitor_task is not None:
            # The task uses the guest, which `_terminate` closes.
            await asyncio.wait({monitor_task})
        runtime = state.runtimes.get(handle.record.runtime)
        if not delete and handle.running is not None:
            # A stopped sandbox pays for its disk, which can be measured only while it runs.
            usage.count_now(state, handle)
        lists_losses = history is not None and (history.writer.is_leaving or not delete)
        backoff = Backoff(limits.DELETE_RETRY_S, limits.DELETE_RETRY_MAX_S)
        while True:
            try:
                await self._terminate(handle, grace, lists_losses=lists_losses)
                if runtime is not None:
                    usage.count_end(state, handle)
                    end = runtime.delete if delete and not history else runtime.kill
                    async with handle.disk if history else nullcontext():  # a step may be read
                        await end(handle.record)
                if history is not None and handle.record.has_lost_writes:
                    why = "the machine was killed before it had written its disk"
                    history.writer.give_up_files(why)
                handle.has_processes = False
                if handle.record.has_memory and (history or not delete):
                    disk = state.journal.directory(handle.record.sandbox_id) / DISK
                    await run_in_thread(forget_memory, disk)
                    handle.execs.is_saved = False
                if history is not None:
                    await self._end_history(history, delete)
                    history = None
                    if delete:
                        continue  # its disk is not needed any more
                break
            except OSError as error:
                log_warning("cannot end a sandbox yet", handle.record, error)
                await asyncio.sleep(backoff.next_s())
        handle.grace = None
        if delete:
            self._finish_delete(handle)
        else:
            sandbox = state.reconciler.sandboxes.get(handle.record.sandbox_id)
            if sandbox is not None and sandbox.stop_is_failure:
                await state.record_failure(handle, sandbox.reason, sandbox.message)
            state.perform(state.reconciler.stopped(handle.record.sandbox_id))

    async def end_processes(self, handle: SandboxHandle) -> None:
        """End the processes of an adopted sandbox, in a process that runs no reconciler.

        The record stays STOPPING. So the next agent finishes the stop as after a crash: it records
        the last step of the history, and reports to the leader.

        Raises:
            OSError: Some processes or mounts are left.
        """
        state = self._state
        record = handle.record
        if record.phase in UP:
            record.phase = Phase.STOPPING
            record.phase_time_s = time.time()
            record.reason = record.message = ""
            state.journal.write(record)
        grace_s = _length_s(handle, record.wanted.grace_s)
        grace = GracePeriod(grace_s, asyncio.get_running_loop().time() + grace_s)
        await self._terminate(handle, grace, lists_losses=False)
        if (runtime := state.runtimes.get(record.runtime)) is not None:
            usage.count_end(state, handle)
            await runtime.kill(record)
        state.journal.write(record)
        await handle.execs.move_output_to_disk()

    async def _wait_for_files(self, history: Recorder, grace: GracePeriod) -> None:
        """Begin the grace period when handlers of SIGTERM can no longer change an earlier step."""
        await self._wait(grace, [history.writer.wait_for_files()])
        now_s = asyncio.get_running_loop().time()
        if grace.length_s and now_s >= grace.kill_at_s:
            history.writer.give_up_files("the sandbox was stopped before these files were read")
        grace.has_begun = True
        grace.kill_at_s = now_s + grace.length_s
        history.handle.disk.interrupt_copy()

    async def _end_history(self, history: Recorder, delete: bool) -> None:
        """Record the last step. A restorable sandbox is STOPPED only when that step has a copy."""
        sandbox = self._state.reconciler.sandboxes[history.handle.record.sandbox_id]
        why = f": {sandbox.message}" if sandbox.message else ""
        writer = history.writer
        has_run = not writer.has_ended
        is_at_rest = not (delete or writer.is_leaving or sandbox.stop_is_failure)
        writer.appender.is_at_rest = is_at_rest
        # No step has the storage of a container engine, which any machine can have on its disk.
        has_all_files = is_at_rest and not await self._state.is_machine(history.handle)
        await history.ended(("deleted" if delete else "stopped") + why)
        if is_at_rest and writer.is_restorable:
            await _wait_for_copy(writer, sandbox)
            if has_run and has_all_files and not (writer.gap or writer.is_abandoned):
                history.handle.stored_epoch = sandbox.epoch

    def _finish_delete(self, handle: SandboxHandle) -> None:
        state = self._state
        sandbox_id = handle.record.sandbox_id
        actions = state.reconciler.deleted(sandbox_id)
        sandbox = state.reconciler.sandboxes.get(sandbox_id)
        # The last report tells the leader which pulled image the history needs.
        must_report_image = handle.record.wanted.stream and not handle.record.wanted.pin
        is_plain = not (must_report_image and handle.record.image)
        if (
            sandbox is None
            or sandbox.phase is not Phase.DELETED
            or (sandbox.wanted.desired is Desired.DELETED and not sandbox.reason and is_plain)
        ):
            # Either a new placement with its own record replaces the sandbox, or the leader asked
            # for this deletion. In that case no record is needed: if the next agent process does
            # not know the sandbox, the leader treats the sandbox as deleted.
            state.forget(sandbox_id)
        handle.detach()
        state.perform(actions)

    async def _terminate(
        self, handle: SandboxHandle, grace: GracePeriod, *, lists_losses: bool
    ) -> None:
        """Send SIGTERM to all processes, and wait until they end or the grace period is over.

        The command of the image gets its stop signal first. So a database can shut down gracefully,
        with all its processes.
        """
        running = handle.running
        if running is None:
            return
        loop = asyncio.get_running_loop()
        graceful = running.guest.execs is not None and loop.time() < grace.kill_at_s
        graceful = graceful and not self._state.reconciler.is_fenced(handle.record.wanted)
        if graceful:
            await self._pause_handler.thaw(handle, running)
            sandbox = self._state.reconciler.sandboxes.get(handle.record.sandbox_id)
            message = sandbox.message if sandbox is not None else ""
            is_evicted = sandbox is not None and sandbox.wanted.is_evicted
            handle.execs.begin_stop(message, is_evicted=is_evicted)
            if lists_losses:
                await self._wait(grace, [update_losses(handle, self._state.runtimes)], _LIST_SHARE)
            main = handle.execs.signal_main()
            if main is not None:
                await self._wait(grace, [running.guest.wait(), main.wait()], _MAIN_SHARE)
        if graceful and handle.execs.link.terminate():
            await self._wait(grace, [running.guest.wait()])
        handle.lose_execs()
        running.guest.close()
        handle.running = handle.end_reason = None
        await handle.connections.close()

    async def _wait(
        self, grace: GracePeriod, ends: Sequence[Coroutine[Any, Any, None]], share: float = 1.0
    ) -> None:
        """Wait until one of the coroutines ends, or this share of the remaining time is over."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        async with asyncio.TaskGroup() as group:
            ending = [group.create_task(each) for each in ends]
            while not any(task.done() for task in ending):
                # `kill_at_s` can change meanwhile.
                left_s = began_s + (grace.kill_at_s - began_s) * share - loop.time()
                if left_s <= 0:
                    break
                shortened = group.create_task(grace.shortened.wait())
                await asyncio.wait(
                    {*ending, shortened}, timeout=left_s, return_when=asyncio.FIRST_COMPLETED
                )
                grace.shortened.clear()
                shortened.cancel()
            for task in ending:
                task.cancel()


async def _wait_for_copy(writer: StepWriter, sandbox: Sandbox) -> None:
    """Wait until the last step would survive this node, unless the sandbox is given up."""
    while not (writer.is_abandoned or sandbox.must_be_deleted):
        try:
            async with asyncio.timeout(_COPY_POLL_S):
                return await writer.wait_for_copies()
        except TimeoutError:
            continue
        except (PrismError, OSError):  # the history has a gap, or was removed
            return None
    return None


def _length_s(handle: SandboxHandle, assigned_s: float) -> float:
    """Return the length of a grace period. The sandbox's own takes the place of the default."""
    if assigned_s == GRACE_S_DEFAULT and handle.spec.HasField("stop_grace_period"):
        return handle.spec.stop_grace_period.ToMilliseconds() / 1000
    return assigned_s
