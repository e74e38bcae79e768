"""Opens the files of sandboxes and snapshots as views, and reads them in threads."""

import asyncio
import contextlib
import copy
import errno
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeVar

from prism.agent.v1 import steps_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.snapshots import hold_files
from prism_agent.api.step_files import OpenStep, StepOpener
from prism_agent.data.images.image import Image
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.worker.process import FairWorkerPool, on_stop
from prism_agent.data.snapshots.snapshot import SnapshotNotFoundError, key_of, plain_name
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.views.diff import Comparison
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import Layout, View
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.file_layout import FileLayout, find_layout
from prism_agent.sandboxes.handle import parse_spec
from prism_agent.storage.record import Record
from prism_contract.errors import (
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
    WrongStateError,
)
from prism_contract.image_names import split_owner
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.objects import STEP_SEPARATOR, files_in_disk

#: Maximum calls with open views; each holds trees and mounts. One project can use half.
_CALLS_MAX: Final = 32
#: Threads that read views. More would mostly wait for each other, and delay the event loop.
_THREADS_MAX: Final = 4
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class FileState:
    """The files of a sandbox at one moment. Its image and layers are pinned during the call.

    Attributes:
        blobs: The layers on top of the image, the lowest first.
        spec: The spec of the sandbox.
        step: For a step: its files, which take the place of the layers.
    """

    image: Image
    blobs: Sequence[str]
    spec: sandbox_pb2.SandboxSpec
    step: OpenStep | None = None


class Views:
    """Opens the files of the sandboxes and the snapshots of this node.

    Args:
        snapshots: The snapshots of this node.
        sandboxes: The sandboxes of this node.
        images: Gets snapshots and their images from other nodes.
        store: The container images of this node.
        steps: Reads the files of steps.
    """

    def __init__(
        self,
        snapshots: SnapshotStore,
        sandboxes: SandboxAccess,
        images: ImagesAndSnapshots,
        store: ImageStore,
        steps: StepOpener,
    ) -> None:
        self.steps = steps
        self.snapshots, self.sandboxes, self.images, self.store = (
            snapshots,
            sandboxes,
            images,
            store,
        )
        self.threads = FairWorkerPool(_THREADS_MAX)
        self._calls = SharedSlots(_CALLS_MAX)

    @contextlib.asynccontextmanager
    async def reading(self, sandbox_id: str, reference: str) -> AsyncIterator["ViewReader"]:
        """Wait for a free call slot, and yield a reader.

        The call counts for the project of the sandbox, or of the snapshot if there is no such
        sandbox.
        """
        owner = split_owner(reference.partition(STEP_SEPARATOR)[0])[0].partition(".")[
            0
        ]  # the name of its project
        if (sandbox := self.sandboxes.reconciler.sandboxes.get(sandbox_id)) is not None:
            owner = sandbox.wanted.project
        async with self._calls.turn(owner), contextlib.AsyncExitStack() as stack:
            yield ViewReader(self, owner, stack)


class ViewReader:
    """The views and pins of one call. Its coroutines raise a PrismError or an OSError."""

    def __init__(self, views: Views, owner: str, stack: contextlib.AsyncExitStack) -> None:
        self._views, self._owner, self._stack = views, owner, stack
        self._layers = views.snapshots.layers
        self._hold = stack.enter_context(self._layers.holding())
        self._files, self._stop = ImageFiles(), threading.Event()
        stack.push_async_callback(asyncio.to_thread, self._files.close)

    async def snapshot(self, reference: str) -> FileState:
        """Return the files of a snapshot. Fetch them if they are on another node."""
        reference, _, step = reference.partition(STEP_SEPARATOR)
        views, name = self._views, key_of(reference)
        try:
            if step:
                wanted = steps_pb2.StepFiles.FromString(bytes.fromhex(step))
                opened = await views.steps.open(wanted, self._hold)
                return replace(self._pin(opened.image, (), wanted.spec), step=opened)
            if (image := views.images.find(reference)) is None:
                image = await views.images.pull(reference, lambda _: None)
        except PrismError as error:
            if error.reason != PermissionDeniedError.reason:
                raise
            # The leader does not know of this call. The client repeats it.
            raise NotLeaderError("the snapshot is not on its node yet", retry_after_s=1.0) from None
        if (snapshot := views.snapshots.find(name)) is None:
            raise SnapshotNotFoundError(f"snapshot {plain_name(name)} was removed")
        if snapshot.has_disk or snapshot.is_machine:
            raise files_in_disk(f"snapshot {plain_name(name)}")
        state = self._pin(image, snapshot.blobs, snapshot.spec)
        await views.snapshots.fetch_missing_chunks(snapshot)
        return state

    async def sandbox(self, sandbox_id: str) -> tuple[FileState, Record]:
        """Return the files that a sandbox has now, and its record at that moment."""
        views = self._views
        async with hold_files(views.sandboxes, views.snapshots, sandbox_id) as (record, disk):
            if disk.is_of_guest:
                raise files_in_disk(f"sandbox {record.wanted.name or sandbox_id}")
            owner = split_owner(parse_spec(record.wanted.spec).image)[0]
            if (image := views.images.load(record.image, owner)) is None:
                raise WrongStateError("the image of the sandbox was removed from its node")
            saved = await self._layers.save(disk, record.wanted.project, self._hold)
            blobs = [blob_id for blob_id, _ in saved.layers]
            return self._pin(image, blobs, record.wanted.spec), copy.copy(record)

    async def initial_files_of(self, state: FileState, record: Record) -> FileState:
        """Return the files that a sandbox had at its creation.

        The arguments are the result of `sandbox`.
        """
        if not record.began_with_disk:
            return FileState(state.image, record.layers, state.spec)
        reference = record.wanted.pin or state.spec.image
        snapshot = self._views.snapshots.find(key_of(reference))
        if snapshot is None or snapshot.has_disk:
            raise WrongStateError(
                f"sandbox {record.wanted.name} has begun with a copy of a disk, and its node no "
                "longer has the original: take a snapshot before you change the sandbox, and "
                "compare with that",
                reason="START_UNKNOWN",
            )
        return await self.snapshot(reference)

    def _pin(self, image: Image, blobs: Sequence[str], spec: bytes) -> FileState:
        for blob_id in blobs:
            self._hold(blob_id)
        if image.digest:
            self._stack.enter_context(self._views.store.keep(image))
        return FileState(image, blobs, parse_spec(spec))

    async def run(self, work: Callable[[], _Result]) -> _Result:
        """Run a function that uses views in a thread. A cancellation waits until it has ended."""

        def run() -> _Result:
            on_stop(self._stop.set)
            return work()

        return await self._views.threads.run(self._owner, run)

    async def send(
        self, results: Generator[_Result, None, None], write: Callable[[_Result], Awaitable[None]]
    ) -> None:
        """Send the results of a generator that uses views. A slow client holds no thread."""
        with contextlib.closing(results):
            while (result := await self.run(lambda: next(results, None))) is not None:
                await write(result)

    # ── blocking: call these only inside `run` or `send` ──

    def view(self, state: FileState) -> View:
        """Return a view of all files of a state."""
        return self._view(state, self._layout(state).layout)

    def compare(self, old: FileState, new: FileState) -> Comparison:
        """Return a comparison of two states."""
        first, second = self._layout(old), self._layout(new)
        views = self._view(old, first.layout), self._view(new, second.layout)
        return Comparison(*views, first.ignored | second.ignored, first.prepared | second.prepared)

    def _layout(self, state: FileState) -> FileLayout:
        return find_layout(self._files, state.image, state.spec, self._check_stop)

    def _view(self, state: FileState, layout: Layout) -> View:
        if state.step is not None:
            tree, read = state.step.files.tree, self._views.steps.piece_reader(state.step)
        else:
            tree, read = self._layers.tree(state.blobs), partial(self._layers.read, state.blobs)
        return View(self._files, state.image, tree, read, layout, self._check_stop)

    def _check_stop(self) -> None:
        if self._stop.is_set():
            raise OSError(errno.ECANCELED, "the call was cancelled")
