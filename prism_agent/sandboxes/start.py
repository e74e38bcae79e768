"""Starts sandboxes.

The journal is written before the start, by the runtime before it creates anything, and before the
sandbox is reported as READY.

The first write is synced while the sandbox starts, so READY does not wait for the disk. With the
second, the next agent finds what a killed start has created, and with the third the processes.
"""

import asyncio
import functools
import logging
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager, nullcontext, suppress
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.saved_machine import (
    find_saved,
    forget_memory,
    remove_old_tickets,
    ticket_of,
)
from prism_agent.data.disks.snapshot_disk import (
    SlowCopyError,
    check_disk_limit,
    check_files_fit,
    copy_quickly,
)
from prism_agent.data.images.image import Image
from prism_agent.errors import StartError, first_exception
from prism_agent.metrics import AgentMetrics
from prism_agent.reconciler.model import Phase
from prism_agent.runtime.base import Runtime, SandboxDisks
from prism_agent.sandboxes import start_command, usage
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.failed_reads import FailedReads
from prism_agent.sandboxes.handle import SandboxHandle, parse_spec
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.monitor import SandboxMonitor, kill
from prism_agent.sandboxes.start_dependencies import StartDependencies
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.volume_writers import VolumeWriters
from prism_agent.sandboxes.writable_mounts import all_mounts
from prism_agent.storage.journal import boot_id
from prism_contract.causes import DATA_UNAVAILABLE
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.hardening import is_hardened
from prism_contract.image_names import SNAPSHOT, split_owner, without_owner
from prism_contract.names import HOST_IMAGE
from prism_contract.threads import run_in_thread
from prism_daemon_base import tracing
from prism_daemon_base.capabilities import Capability, explain_unsupported, needed_capabilities
from prism_daemon_base.objects import known_as

logger = logging.getLogger(__name__)


class StartHandler:
    """Performs `Start` actions.

    Args:
        state: The sandboxes on this node.
        monitor: Watches the started sandboxes.
        dependencies: The runtimes, images, secrets and devices of this node.
        failed_reads: Explains starts that fail for lack of data.
        metrics: The agent's metrics.
        histories: Records the starts.
    """

    def __init__(
        self,
        state: AgentState,
        monitor: SandboxMonitor,
        dependencies: StartDependencies,
        failed_reads: FailedReads,
        metrics: AgentMetrics,
        histories: Histories,
    ) -> None:
        self._histories = histories
        self._state = state
        self._dependencies = dependencies
        self._failed_reads = failed_reads
        self._start_seconds = functools.cache(metrics.start.labels)
        self._monitor = monitor
        self._writers = VolumeWriters(state)

    def start(self, sandbox_id: str) -> None:
        """Write the journal record of a sandbox, then start the sandbox."""
        handle = self._state.update_record(sandbox_id)
        if handle is not None:
            handle.record.boot_id = boot_id()
            handle.record.mounted_s = 0.0
            self._state.batch.run_after_write(self._start(handle, time.perf_counter()))

    async def _start(self, handle: SandboxHandle, began_s: float) -> None:
        state = self._state
        record = handle.record
        with tracing.sandbox_span("start sandbox", record.sandbox_id), ExitStack() as at_end:
            is_running = False
            failure = None
            try:
                is_running = await self._run(handle, at_end)
            except* (StartError, PrismError, OSError) as group:
                failure = first_exception(group)
            if failure is not None:
                await self._fail(handle, failure)
            elif is_running:
                # A restarted agent finds the running processes only by this record.
                record.phase = Phase.READY
                record.phase_time_s = time.time()
                record.resuming_epoch = 0
                state.batch.put(record)
                state.batch.run_after_write(self._finish(handle, began_s))
            else:
                state.perform(state.reconciler.image_missing(record.sandbox_id))

    async def _run(self, handle: SandboxHandle, at_end: ExitStack) -> bool:
        """Start the processes of a sandbox. Return False if it must wait for its image first."""
        state = self._state
        record = handle.record
        await self._histories.wait_for_files(record.sandbox_id)  # of steps before a failure
        record.has_lost_writes = False
        if (write_failure := state.journal.failure(record.sandbox_id)) is not None:
            raise write_failure
        handle.start_position = state.journal.position
        runtime = self._choose_runtime(handle)
        record.runtime = runtime.name
        disk = state.journal.directory(record.sandbox_id, DISK)
        # The sandbox needs the record of a snapshot only until it has its disk and its layers.
        is_copy = handle.spec.image.startswith(SNAPSHOT) and not disk.exists()
        if is_copy:
            record.disk_number += 1
        history = self._histories.find(record.sandbox_id)
        has_new_disk = history is not None and (handle.has_unused_disk or not disk.exists())
        is_machine = await runtime.check_and_mark_guest_disk(record)
        image = self._choose_image(handle, is_copy, is_machine)
        if image is None:
            return False
        mounted = self._dependencies.mounted.find(handle) if record.wanted.mounted else {}
        if mounted is None:
            return False
        # End the file calls that began while the sandbox was stopped.
        await handle.connections.close("the sandbox was started during the call; repeat it")
        writing = self._writers.admit(handle) if handle.spec.volumes else nullcontext()
        async with writing, handle.disk:
            if is_copy and not await self._copy_disk(handle, image, disk):
                return False
            if await _check_memory(handle, disk):
                if Capability.MEMORY not in runtime.capabilities:
                    raise StartError(f"runtime {runtime.name} cannot resume its saved programs")
                # The runtime writes the record before it marks the saved memory as used.
                record.resuming_epoch = record.epoch
                at_end.callback(self._schedule_slot_release(record.sandbox_id).cancel)
            handle.has_unused_disk = False
            running = handle.running = await self._launch(handle, runtime, image, disk, mounted)
        is_resumed = running.guest.memory is not None and running.guest.memory.is_resumed
        if is_resumed and running.guest.execs is not None:
            handle.execs.reload()
        if history is not None:
            history.started(has_new_disk=has_new_disk, is_resumed=is_resumed)
        if running.guest.execs is not None:
            with tracing.span("connect to supervisor"):
                await handle.execs.connect(running, time.time())
            await handle.connections.listen_again()
            set_up = start_command.resume if is_resumed else start_command.start
            is_untrusted = Capability.OWN_KERNEL in runtime.capabilities
            try:
                async with asyncio.timeout(limits.SET_UP_TIMEOUT_S if is_untrusted else None):
                    await set_up(handle, disk.parent)
            except TimeoutError:
                raise StartError("the sandbox does not answer during its start") from None
        runtime.limit_cpu(record, handle.spec)
        return True

    def _schedule_slot_release(self, sandbox_id: str) -> asyncio.TimerHandle:
        """Free the start slot after a delay, so that a stalled resume does not block others."""
        state = self._state
        return asyncio.get_running_loop().call_later(
            limits.SLOW_RESUME_S, lambda: state.perform(state.reconciler.start_is_slow(sandbox_id))
        )

    def _choose_image(self, handle: SandboxHandle, is_copy: bool, is_machine: bool) -> Image | None:
        """Return the image of a sandbox and record it, or return None if it must be pulled."""
        record = handle.record
        reference = handle.spec.image
        images = self._dependencies.images
        if record.image and not is_copy:  # it has run before, and needs the same image again
            image = images.load(record.image, split_owner(reference)[0])
            if image is None:
                raise StartError(f"image {without_owner(reference)} was removed from this node")
            image = self._dependencies.with_layers(image, record)
        else:
            with known_as(reference) if record.wanted.pin else nullcontext():
                image = images.find(record.wanted.pin or reference)
            if image is None:
                return None
            if image.is_data_set:
                name = without_owner(reference)
                raise StartError(f"image {name} is a data set: use --mount {name}:/data")
            if is_machine and image.make_guest_disk:
                image = image.for_machine()
            record.layers = tuple(each.blob for each in reversed(image.saved))
            has_own_files = image.make_disk and not image.saved
            # The blob of a virtual machine has untrusted bytes of its guest, and must never be read
            # as a layer.
            record.began_with_disk = bool(has_own_files or image.is_machine)
        # A disk that was copied from another node also arrives as an image.
        is_of_snapshot = reference.startswith(SNAPSHOT)
        record.image = image.digest or (HOST_IMAGE if is_of_snapshot else record.image)
        return image

    async def _copy_disk(self, handle: SandboxHandle, image: Image, disk: Path) -> bool:
        """Copy the disk of a snapshot.

        Returns:
            False if the copy is slow. The sandbox then waits for the copy as it would wait for an
            image pull, so that other sandboxes can start.
        """
        check_disk_limit(image, handle.spec)
        if not handle.record.wanted.is_recovering:  # the loss of a node must not cost the files
            check_files_fit(image, handle.spec)
        if handle.wants_memory:
            image = image.with_memory()
        if not image.make_disk:
            return True
        # A later agent process must know the image that belongs to the disk.
        self._state.journal.write(handle.record)
        if image.make_disk is image.make_guest_disk:  # it needs all data, which the pull fetches
            return False
        try:
            with tracing.span("copy disk"):
                await copy_quickly(image, disk, handle.spec)
        except SlowCopyError:
            return False
        return True

    async def _launch(
        self,
        handle: SandboxHandle,
        runtime: Runtime,
        image: Image,
        own: Path,
        mounted: Mapping[str, Image],
    ) -> RunningSandbox:
        """Let the runtime start a sandbox with its secrets and devices."""
        record = handle.record
        spec = handle.spec
        secrets = self._dependencies.secrets
        if has_secrets := bool(spec.secrets):
            await secrets.wait(spec)
        files = secrets.files(spec) if has_secrets else ()
        record.devices = self._choose_devices(handle)
        devices = self._dependencies.devices.edits(record.devices)
        mounts = all_mounts(spec, image.config.volumes)
        disks = SandboxDisks(image, own, spec.volumes, files, mounts, mounted, may_resume=True)
        handle.failed_read = None
        with tracing.span("launch"):
            async with self._watch_launch(handle, runtime, fills=disks.may_populate_mounts):
                guest = await runtime.start(record, spec, disks, devices)
        handle.has_processes = True
        handle.may_be_frozen = guest.memory is not None  # a save or a resume can leave it frozen
        can_save = guest.memory is not None and not guest.memory.obstacle
        record.memory_format = runtime.memory_format if can_save else ""
        record.mounted_s = time.time() if record.image or record.mounted else 0.0
        return RunningSandbox(guest, image.config, devices)

    @asynccontextmanager
    async def _watch_launch(
        self, handle: SandboxHandle, runtime: Runtime, *, fills: bool
    ) -> AsyncIterator[None]:
        """If a launch is slow, free its start slot, and abort it on a delete."""
        state = self._state
        sandbox_id = handle.record.sandbox_id
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check_launch() -> None:
            nonlocal timer
            if state.reconciler.sandboxes[sandbox_id].must_be_deleted:
                deadline.reschedule(0)
                return
            timer = loop.call_later(limits.SLOW_START_S, check_launch)
            if fills:
                with suppress(OSError):  # its cgroup does not exist yet
                    runtime.limit_cpu(handle.record, handle.spec)
            state.perform(state.reconciler.start_is_slow(sandbox_id))

        slow_s = limits.SLOW_START_S if fills else runtime.slow_launch_s
        timer = loop.call_later(slow_s, check_launch)
        try:
            async with asyncio.timeout(None) as deadline:
                yield
        except TimeoutError:
            if not deadline.expired():
                raise
            raise StartError("the sandbox was deleted during its start") from None
        finally:
            timer.cancel()

    def _choose_runtime(self, handle: SandboxHandle) -> Runtime:
        """Return the first allowed runtime that has all capabilities that the sandbox needs."""
        working = self._dependencies.runtimes
        requested = handle.record.runtime or handle.spec.runtime
        if requested and requested not in working:
            raise StartError(f"runtime {requested} does not work on this node")
        lacks = []
        for runtime in (working[requested],) if requested else working.values():
            if not (lack := _missing_capability(runtime, handle.record.wanted.spec)):
                return runtime
            lacks.append(lack)
        raise StartError("; ".join(lacks) or "no runtime works on this node")

    def _choose_devices(self, handle: SandboxHandle) -> tuple[str, ...]:
        """Choose devices that no other sandbox has. The journal stores them before the launch."""
        if not handle.spec.devices:
            return ()
        others = (each for each in self._state.handles.values() if each is not handle)
        in_use = {name for each in others if _holds_devices(each) for name in each.record.devices}
        return self._dependencies.devices.choose(handle.spec.devices, handle.record.devices, in_use)

    async def _finish(self, handle: SandboxHandle, began_s: float) -> None:
        """Tell the reconciler that the sandbox runs, or undo the start if the write failed."""
        state = self._state
        record = handle.record
        write_failure = state.journal.failure(record.sandbox_id)
        if write_failure is not None:
            await self._fail(handle, write_failure)
            return
        tracing.forget(record.sandbox_id)  # a restart belongs to another request
        self._start_seconds(record.runtime).observe(time.perf_counter() - began_s)
        usage.count_start(state, handle)
        actions = state.reconciler.started(record.sandbox_id, record.runtime, record.memory_format)
        self._monitor.watch(handle)
        state.perform(actions)

    async def _fail(self, handle: SandboxHandle, error: BaseException) -> None:
        sandbox_id = handle.record.sandbox_id
        logger.warning("start failed", extra={"sandbox": sandbox_id, "error": str(error)})
        state = self._state
        runtime = state.runtimes.get(handle.record.runtime)
        message = str(error)
        began_s = handle.record.phase_time_s
        if runtime is not None:
            await kill(runtime, handle)
            if isinstance(error, SandboxGoneError):
                message = f"{message}: {runtime.read_start_log(handle.record)}"
        if handle.running is not None:
            handle.lose_execs()
            handle.running.guest.close()
            handle.running = None
            await handle.connections.close()
        reason = error.reason if isinstance(error, StartError) else StartError.reason
        if failed_read := self._failed_reads.since(handle, began_s):
            reason = DATA_UNAVAILABLE
            message = failed_read
        if state.reconciler.sandboxes[sandbox_id].is_first_start:
            await state.record_failure(handle, reason, message)
        disk = state.journal.directory(sandbox_id) / DISK
        has_memory = handle.record.has_memory
        # If the disk cannot be read, the next start checks it again.
        with suppress(OSError):
            has_memory = has_memory and find_saved(disk) is not None
        actions = state.reconciler.start_failed(sandbox_id, reason, message, has_memory=has_memory)
        state.update_record(sandbox_id)
        state.perform(actions)


async def _check_memory(handle: SandboxHandle, disk: Path) -> bool:
    """Return whether this start resumes saved memory, and discard saved memory that is not wanted.

    A sandbox resumes its own memory only if the leader says so.
    """
    record = handle.record
    is_copy = handle.spec.image.startswith(SNAPSHOT)
    if record.wanted.resumes:
        # After the loss of its node, the saved memory is in a snapshot.
        if find_saved(disk) is None and not ticket_of(disk).exists():
            raise StartError("its saved programs are gone; its files are kept: start it again")
        return True
    if handle.spec.without_memory:
        remove_old_tickets(disk)
        await run_in_thread(functools.partial(ticket_of(disk).unlink, missing_ok=True))
    if not record.is_first_start and find_saved(disk) is not None:
        await run_in_thread(forget_memory, disk)
    if is_copy and ticket_of(disk).exists():
        return True
    if 0 < record.resuming_epoch == record.epoch or (is_copy and remove_old_tickets(disk)):
        raise StartError(
            "its start was interrupted, and its saved programs cannot resume: create it again"
        )
    return False


@functools.lru_cache(maxsize=64)
def _needs_of(encoded_spec: bytes, has_networks: bool) -> tuple[Capability, ...]:
    spec = parse_spec(encoded_spec)
    needs = needed_capabilities(
        volumes=bool(spec.volumes),
        secret_files=any(use.path for use in spec.secrets),
        devices=bool(spec.devices),
        privileged=spec.privileged,
        restores=spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE,
        hardened=is_hardened(spec),
    )
    if spec.network.HasField("private") and has_networks:
        needs += (Capability.PRIVATE_NETWORKS,)
    return needs


def _missing_capability(runtime: Runtime, encoded_spec: bytes) -> str | None:
    """Describe a capability that a sandbox needs and a runtime lacks; None if there is none."""
    for needed in _needs_of(encoded_spec, Capability.NETWORKS in runtime.capabilities):
        if needed not in runtime.capabilities:
            return explain_unsupported(runtime.name, needed, runtime.notes.get(needed, ""))
    return None


def _holds_devices(handle: SandboxHandle) -> bool:
    """Return whether a sandbox may use its devices now. The leader uses the same rule."""
    ended = (Phase.STOPPED, Phase.FAILED, Phase.DELETING, Phase.DELETED)
    return handle.has_processes or handle.record.phase not in ended
