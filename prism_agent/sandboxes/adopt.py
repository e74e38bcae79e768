"""Takes over sandboxes of an earlier agent process, and removes leftovers."""

import asyncio
import contextlib
import logging
import time
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.rescue import set_aside
from prism_agent.data.disks.saved_machine import find_saved
from prism_agent.data.images.image import ImageConfig
from prism_agent.guest.supervisor.client import UnsupportedSupervisorError
from prism_agent.reconciler.model import IDLE_TIMEOUT, UP, Desired, Phase
from prism_agent.runtime.guest import Guest
from prism_agent.sandboxes import usage
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.handle import SandboxHandle, parse_spec
from prism_agent.sandboxes.start_dependencies import StartDependencies
from prism_agent.sandboxes.state import AgentState, log_warning
from prism_agent.storage.journal import boot_id
from prism_agent.storage.record import Record
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.image_names import split_owner
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The message of a sandbox that counts as idle, although `prism-agent --stop` has ended it.
_SHUT_DOWN: Final = "its node was shut down"


class AdoptHandler:
    """Adopts the sandboxes in the journal. Runs once, before any other handler."""

    def __init__(self, state: AgentState, dependencies: StartDependencies) -> None:
        self._state = state
        self._dependencies = dependencies
        self._wait_s = limits.ADOPT_WAIT_S

    async def adopt(self, *, keeps_disks: bool) -> None:
        """Adopt each sandbox in the journal, and remove everything that belongs to no record.

        Args:
            keeps_disks: Whether to set aside the disks whose records the journal may have lost.
        """
        journal = self._state.journal
        records, leftovers = journal.load()
        for runtime in self._state.runtimes.values():
            for removed in await runtime.sweep(set(records)):
                logger.warning("removed a leftover", extra={"leftover": removed})
        has_leftovers = False
        for name in leftovers:
            try:
                if keeps_disks and journal.may_lack_records:
                    set_aside(journal.path.parent, name, journal.directory(name, DISK))
                await run_in_thread(journal.remove, name)
            except OSError as error:
                has_leftovers = True
                # Some process still uses the directory. The next agent process tries again.
                logger.warning(
                    "cannot remove a leftover yet",
                    extra={"leftover": f"sandbox {name}", "error": str(error)},
                )
            else:
                logger.warning("removed a leftover", extra={"leftover": f"sandbox {name}"})
        if not has_leftovers:
            journal.mark_complete()
        for record in records.values():
            await self._adopt(record)

    def _config_of(self, handle: SandboxHandle) -> ImageConfig:
        """Return the config of a sandbox's image, or the default if it is damaged or gone."""
        try:
            images = self._dependencies.images
            digest = handle.record.image
            owner = split_owner(handle.spec.image)[0]
            image = images.load(digest, owner) if digest else images.find(handle.spec.image)
        except PrismError as error:
            logger.warning("an image is damaged", extra={"error": error.message})
            image = None
        return ImageConfig() if image is None else image.config

    async def _adopt(self, record: Record) -> None:
        if record.has_memory or record.phase is Phase.SAVING:
            try:
                note_memory(record, self._state.journal.directory(record.sandbox_id) / DISK)
            except OSError as error:
                # One bad disk must not end the agent. The next start reads the header again.
                log_warning("cannot read the disk of a saved sandbox", record, error)
        if record.has_memory and record.phase is Phase.SAVING:  # the save was complete
            record.phase = Phase.STOPPED
            record.phase_time_s = time.time()
        self._check_boot(record)
        _let_calls_wake(record)
        handle = self._state.add_handle(record)
        runtime = self._state.runtimes.get(record.runtime)
        was_running = record.phase in UP | {Phase.STOPPING, Phase.DELETING}
        if runtime is not None and was_running and not self._may_run_elsewhere(record):
            guest = await runtime.adopt(record)
            if guest is not None:
                devices = self._dependencies.devices.edits(record.devices)
                handle.running = RunningSandbox(guest, self._config_of(handle), devices)
        # A frozen supervisor cannot answer. `PauseHandler` connects to it after the thaw.
        if handle.running is not None and not await self._stays_frozen(
            record, handle.running.guest
        ):
            try:
                async with asyncio.timeout(self._wait_s):
                    # The idle time begins again: file calls and connections leave no record.
                    await handle.execs.connect(handle.running, time.time())
            except TimeoutError:
                # A guest with its own kernel can refuse to answer. `SandboxMonitor` tries again.
                self._wait_s = limits.ADOPT_WAIT_AGAIN_S
            except OSError as error:
                # This agent lacks descriptors, memory or disk space. `SandboxMonitor` tries again.
                log_warning("cannot connect to a sandbox yet", record, error)
            except UnsupportedSupervisorError:
                pass  # `SandboxMonitor` stops it, as it does with a frozen one after its thaw
            except SandboxGoneError:
                handle.running.guest.close()
                handle.running = None
        if handle.running is None and runtime is not None and record.phase is not Phase.DELETED:
            usage.count_end(self._state, handle)
            try:
                await runtime.kill(record)
            except OSError as error:
                # A process that hangs in the kernel must not prevent the adoption of other
                # sandboxes. It runs no more code, and the next start, stop or delete of the sandbox
                # kills it again.
                log_warning("cannot kill a sandbox yet", record, error)
        handle.has_processes = handle.running is not None
        if handle.running is None:
            has_run = record.phase in UP | {Phase.FAILED}
            _mark_stopped_if_up(record)  # first, because a recorder looks at the reason
            handle.execs.is_saved = record.has_memory
            handle.execs.mark_ended()
            if has_run:
                await handle.execs.move_output_to_disk()
        self._state.journal.put(record)
        logger.info(
            "adopted",
            extra={
                "sandbox": record.sandbox_id,
                "phase": record.phase.value,
                "alive": handle.running is not None,
            },
        )

    def _may_run_elsewhere(self, record: Record) -> bool:
        """Return whether the leader may have restarted a half-paused sandbox on another node.

        `_stays_frozen` would thaw such a sandbox, so it must not be adopted after its lease.
        """
        fenced = self._state.reconciler.is_fenced(record.wanted)
        return fenced and record.phase in (Phase.PAUSING, Phase.SAVING)

    async def _stays_frozen(self, record: Record, guest: Guest) -> bool:
        """Return whether an adopted sandbox stays frozen; thaw the sandbox if it must not.

        A sandbox that must end is thawed so that its processes can handle SIGTERM. A sandbox that
        was being paused is thawed because its supervisor may not know yet that the lease does not
        count during a pause: it would end the sandbox at a later thaw. The sandbox is frozen again
        as soon as its supervisor knows.
        """
        if record.phase in (Phase.PAUSED, Phase.RESUMING):
            return True
        if record.phase in (Phase.PAUSING, Phase.SAVING, Phase.STOPPING, Phase.DELETING):
            with contextlib.suppress(OSError):
                await guest.thaw()
        return False

    def _check_boot(self, record: Record) -> None:
        """Decide how a sandbox continues after a reboot. Its processes are gone, its disk is not.

        A sandbox that ran becomes STOPPED, so that its owner learns of the reboot. A sandbox that
        is rescheduled after the loss of its node starts again. If it is restored from its history,
        the leader restarts it instead: its disk can lack acknowledged files, and its clients must
        be notified. For the same reason, its disk must not become the last step of a stop.
        """
        if record.boot_id in ("", boot_id()):
            return
        was_running = record.phase in UP
        restores_from_history = (
            parse_spec(record.wanted.spec).on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE
        )
        if restores_from_history and record.phase is Phase.STOPPING:
            # Otherwise `StopHandler.end_processes` has ended it, and has written its disk.
            is_idle = record.reason == IDLE_TIMEOUT and record.message != _SHUT_DOWN
            was_running = record.wanted.desired is Desired.STOPPED or is_idle
        if (
            was_running
            and record.wanted.reschedules
            and not restores_from_history
            and record.phase is not Phase.SAVING
        ):
            record.phase = Phase.QUEUED
            record.phase_time_s = time.time()
        elif was_running:
            record.phase = Phase.STOPPED
            record.phase_time_s = time.time()
            record.reason = "NODE_REBOOTED"
            record.message = "its node was rebooted; its files are kept: start it again"


def note_memory(record: Record, disk: Path) -> None:
    """Set `has_memory` in a record from the disk's header, which is the source of truth."""
    saved = find_saved(disk)
    record.has_memory = saved is not None
    record.memory_format = record.memory_format if saved is None else saved.machine


def _let_calls_wake(record: Record) -> None:
    """Treat a sandbox with `on_idle="stop"` as idle if `prism-agent --stop` has ended it.

    Its owner has not asked for that stop, and expects the next call to start its programs again.
    """
    wanted = record.wanted
    is_unasked = wanted.desired is Desired.RUNNING and wanted.epoch == record.epoch
    if record.phase is not Phase.STOPPING or record.reason or not is_unasked:
        return
    if parse_spec(wanted.spec).on_idle == sandbox_pb2.ON_IDLE_STOP:
        record.reason = IDLE_TIMEOUT
        record.message = _SHUT_DOWN


def _mark_stopped_if_up(record: Record) -> None:
    """Mark a sandbox without processes as stopped: it can start again with its files."""
    if record.phase in UP:
        record.phase = Phase.STOPPED
        record.phase_time_s = time.time()
        record.reason = "PROCESS_LOST"
        record.message = "its processes ended while prism-agent was down; you can start it again"
