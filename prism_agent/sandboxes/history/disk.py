"""Gives the `StepWriter` of a sandbox the sandbox's disk, and tells it what lies below the disk."""

import asyncio
import contextlib
import errno
import math
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from itertools import takewhile
from typing import Final

from msgspec.structs import replace
from prism.sandbox.v1.sandbox_pb2 import ON_NODE_LOSS_RESTORE

from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.data.disks.disk import DISK
from prism_agent.data.images.image import Image
from prism_agent.data.images.source import ImageSource
from prism_agent.data.logs.steps import StepCheckpoint
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.outage import Outage
from prism_agent.reconciler.model import PAUSE_PHASES, UP, Phase, Stream
from prism_agent.runtime.guest import Guest
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.appender import PendingStep
from prism_agent.sandboxes.history.tracking import Tracking
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_contract.errors import PrismError, SandboxGoneError, SandboxSavedError, WrongStateError
from prism_contract.image_names import split_owner
from prism_contract.threads import run_in_thread

#: Polling interval for a sandbox whose processes are ending.
_POLL_INTERVAL_S: Final = 0.01
#: How long the files of a machine that has ended may take. Its stop or delete waits for them.
_BOOTED_S: Final = 300.0
#: How long steps wait for the data below the disk. After that they are gaps, until it has come.
_OUTAGE_S: Final = 600.0
#: Pause between two attempts to get that data.
_RETRY_S: Final = 1.0


class RecordedDisk:
    """The disk of a sandbox with a history. All methods run on the event loop."""

    def __init__(
        self,
        handle: SandboxHandle,
        state: AgentState,
        layers: SnapshotLayers,
        images: ImageSource,
        stopped: StoppedFiles,
    ) -> None:
        self._stopped = stopped
        self._handle = handle
        self._state = state
        self._layers = layers
        self._images = images
        self._directory = state.journal.directory(handle.record.sandbox_id)
        self._path = self._directory / DISK
        #: A `Record.disk_key`, and the result of `below` for that disk.
        self._below: tuple[str, Image, StepCheckpoint] | None = None
        self._outage = Outage(_OUTAGE_S)

    def below(self, source: SourceDisk, stream: Stream) -> tuple[Image, StepCheckpoint]:
        """Return the image, and a checkpoint with the layers shared with the base snapshot.

        Raises:
            WrongStateError: The image is gone.
        """
        if self._below is None or self._below[0] != source.key:
            owner, name = split_owner(self._handle.spec.image)
            if (image := self._images.load(self._handle.record.image, owner)) is None:
                raise WrongStateError(f"image {name} of the sandbox was removed from its node")
            pairs = zip(source.layers, stream.base_layers, strict=False)
            kept = tuple(own for own, _ in takewhile(lambda it: it[0] == it[1], pairs))
            below = StepCheckpoint(image.digest, image.content_digest, (*image.directories,), kept)
            if source.layers == stream.earlier_layers and source.layers != kept:
                below = replace(below, needs_earlier=True)
            self._below = source.key, image, below
        return self._below[1:]

    async def is_unchanged(self, tracker: Tracking | None) -> bool:
        """Return True if the disk surely has the files that a tracker has read last."""
        async with self._handle.disk:
            if tracker is None or (running := self._handle.running) is None:
                return False
            key = self._handle.record.disk_key
            source = SourceDisk(self._path, running.guest, threading.Event(), False, (), key)
            with contextlib.suppress(OSError):
                return await run_in_thread(tracker.is_unchanged, source)
        return False

    async def check_readable(self) -> None:
        """Fail if a virtual machine is paused or saved: only its own kernel can read its disk.

        Raises:
            SandboxSavedError: It is being saved, or is saved. A retry of the call wakes it.
            WrongStateError: It is paused.
        """
        sandbox = self._state.reconciler.sandboxes.get(self._handle.record.sandbox_id)
        if sandbox is None or sandbox.is_frozen:  # then `hold` waits for the thaw
            return
        while sandbox.phase is Phase.RESUMING:  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)
        if sandbox.phase is Phase.SAVING or sandbox.has_memory:
            raise SandboxSavedError(f"sandbox {sandbox.sandbox_id} was saved a moment ago")
        if sandbox.phase in PAUSE_PHASES and await self._state.is_machine(self._handle):
            raise WrongStateError("a paused virtual machine cannot tell its changes: resume it")

    @contextlib.asynccontextmanager
    async def hold(self, step: PendingStep) -> AsyncIterator[SourceDisk]:
        """Hold the disk at a time when the sandbox runs, or has no processes.

        Raises:
            PrismError: The sandbox has another disk by now, or it cannot be read.
        """
        state = self._state
        handle = self._handle
        record = self._handle.record
        key = step.disk_key
        while True:
            await self._load_layers()
            if step.layers is not None:
                yield SourceDisk(self._directory, None, threading.Event(), False, step.layers, key)
                return
            async with handle.disk:
                path = self._path
                sandbox = state.reconciler.sandboxes[record.sandbox_id]
                if record.disk_key != key or not (handle.running or path.exists()):
                    raise WrongStateError("the sandbox has lost these files before they were read")
                if step.gap:
                    raise WrongStateError(step.gap)
                running = handle.running
                is_up = sandbox.phase in UP or bool(handle.grace and not handle.grace.has_begun)
                if sandbox.is_frozen and sandbox.phase is not Phase.PAUSING:
                    is_up = not await state.is_machine(handle)  # it answers after the thaw
                if is_up if running is not None else not handle.has_processes:
                    is_machine = await state.is_machine(handle)
                    with handle.disk.copying() as stop:
                        guest = None if running is None else running.guest
                        if is_machine:
                            async with self._machine(guest, stop) as guest:
                                yield SourceDisk(path, guest, stop, True, (), key)
                        else:
                            yield SourceDisk(path, guest, stop, False, record.layers, key)
                    return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def load_after(self, error: PrismError | OSError) -> bool:
        """Load the layers if a read may have failed for their data. Return whether it has come."""
        record = self._handle.record
        loader = self._layers.loader
        is_missing_data = isinstance(error, OSError) and error.errno == errno.EIO
        if not is_missing_data or loader.has_all(record.layers):
            return False
        try:
            await self._despite_outage(partial(loader.complete, record.layers))
        except (PrismError, OSError):
            return False
        return True

    async def _load_layers(self) -> None:
        """Get the data that a checkpoint copies."""
        record = self._handle.record
        stream = record.wanted.stream or Stream()
        if record.layers != stream.earlier_layers:
            load = partial(self._layers.load_unless_in_log, record.layers, stream.log)
            await self._despite_outage(load)

    async def _despite_outage(self, load: Callable[[str], Awaitable[None]]) -> None:
        """Call `load` with the project. For a restorable sandbox, repeat that during an outage."""
        record = self._handle.record
        clock = asyncio.get_running_loop().time
        while True:
            began_s = clock()
            try:
                await load(record.wanted.project)
            except DataUnavailableError:
                may_wait = self._outage.record_failure(began_s, clock())
                phase = self._state.reconciler.sandboxes[record.sandbox_id].phase
                is_restorable = self._handle.spec.on_node_loss == ON_NODE_LOSS_RESTORE
                if not (is_restorable and phase in UP and may_wait):
                    raise
            else:
                self._outage.end()
                return
            await asyncio.sleep(_RETRY_S)

    @contextlib.asynccontextmanager
    async def _machine(self, guest: Guest | None, stop: threading.Event) -> AsyncIterator[Guest]:
        """Yield a running machine. One that has ended is booted without its programs."""
        async with contextlib.AsyncExitStack() as stack:
            loop = asyncio.get_running_loop()
            end_s = math.inf
            if guest is None:
                # The timer fires a little after the deadline, because the loop may round it down.
                end_s = loop.time() + _BOOTED_S
                stack.callback(loop.call_at(end_s + _POLL_INTERVAL_S, stop.set).cancel)
                guest = (await stack.enter_async_context(self._stopped.started(self._handle))).guest
            try:
                yield guest
            except SandboxGoneError:
                if stop.is_set() and loop.time() < end_s:
                    raise  # the caller repeats the read after the stop
                raise WrongStateError("the machine has not told its changes in time") from None
