"""Opens the files of sandboxes and snapshots as views, and reads them through a `JobRunner`."""

import contextlib
import copy
import errno
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Self, TypeVar

from google.protobuf.message import Message
from prism.agent.v1 import steps_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.machine_files import MachineFiles
from prism_agent.api.snapshots import hold_files
from prism_agent.api.step_files import StepOpener
from prism_agent.data.images.grants import ImageForm
from prism_agent.data.images.image import Image
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.worker.process import FairWorkerPool
from prism_agent.data.logs.steps import Step, StepTrees, piece_reader
from prism_agent.data.snapshots.snapshot import SnapshotNotFoundError, key_of, plain_name
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.views.diff import Comparison, find_top
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import View
from prism_agent.data.workers.jobs import (
    Form,
    form_of,
    job,
)
from prism_agent.data.workers.runner import PROJECT_TURNS_MAX, TURNS_MAX, JobRunner
from prism_agent.data.workers.stopping import on_stop
from prism_agent.linux.node_size import pool_size
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.file_layout import find_layout
from prism_agent.sandboxes.handle import parse_spec
from prism_agent.storage.record import Record
from prism_contract.errors import (
    NotLeaderError,
    PermissionDeniedError,
    PrismError,
    WrongStateError,
)
from prism_contract.image_names import split_owner
from prism_contract.threads import run_in_thread
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.objects import STEP_SEPARATOR

#: Maximum calls with open views on the node. Each holds trees and mounts.
_CALLS_MAX: Final = pool_size(128)
#: How many of them one project can have.
_PROJECT_CALLS_MAX: Final = pool_size(16)
_Result = TypeVar("_Result")
_Response = TypeVar("_Response", bound=Message | bytes)


@dataclass(frozen=True, slots=True)
class FileState:
    """The files of a sandbox at one moment. Its image and layers are pinned during the call.

    Attributes:
        blobs: The layers on top of the image, the lowest first.
        spec: The spec of the sandbox.
        step: For a step: its files, which take the place of the layers.
        has_digests: As in `Saved`.
    """

    image: Image
    blobs: Sequence[str]
    spec: sandbox_pb2.SandboxSpec
    step: Step | None = None
    has_digests: bool = False


class Views:
    """Opens the files of the sandboxes and the snapshots of this node.

    Args:
        snapshots: The snapshots of this node.
        sandboxes: The sandboxes of this node.
        images: Gets snapshots and their images from other nodes.
        store: The container images of this node.
        steps: Reads the files of steps.
        machines: Reads the files in the snapshots of virtual machines.
    """

    def __init__(
        self,
        snapshots: SnapshotStore,
        sandboxes: SandboxAccess,
        images: ImagesAndSnapshots,
        store: ImageStore,
        steps: StepOpener,
        machines: MachineFiles,
    ) -> None:
        self.steps = steps
        self.machines = machines
        self.snapshots = snapshots
        self.sandboxes = sandboxes
        self.images = images
        self.store = store
        self.threads = FairWorkerPool(TURNS_MAX, PROJECT_TURNS_MAX)
        self._calls = SharedSlots(_CALLS_MAX, _PROJECT_CALLS_MAX)

    @contextlib.asynccontextmanager
    async def reading(self, sandbox_id: str, reference: str) -> AsyncIterator["ViewReader"]:
        """Wait for a free call slot, and yield a reader.

        The call counts for the project of the sandbox, or of the snapshot if there is no such
        sandbox.
        """
        snapshot_owner = split_owner(reference.partition(STEP_SEPARATOR)[0])[0]
        owner = snapshot_owner.partition(".")[0]  # the name of its project
        if (sandbox := self.sandboxes.reconciler.sandboxes.get(sandbox_id)) is not None:
            owner = sandbox.wanted.project
        async with self._calls.turn(owner), contextlib.AsyncExitStack() as stack:
            yield ViewReader(self, owner, stack)


class ViewReader:
    """The views and pins of one call. Its coroutines raise a PrismError or an OSError."""

    def __init__(self, views: Views, owner: str, stack: contextlib.AsyncExitStack) -> None:
        self._views = views
        self._owner = owner
        self._stack = stack
        self._layers = views.snapshots.layers
        self._hold = stack.enter_context(self._layers.content.lease()).hold
        self._runner = JobRunner(owner)
        self._stop = threading.Event()

    async def snapshot(self, reference: str) -> FileState:
        """Return the files of a snapshot. Fetch them if they are on another node."""
        reference, _, step = reference.partition(STEP_SEPARATOR)
        views = self._views
        name = key_of(reference)
        try:
            if step:
                wanted = steps_pb2.StepFiles.FromString(bytes.fromhex(step))
                opened, below = await views.steps.open(wanted, self._hold)
                return replace(self._pin(below, (), wanted.spec), step=opened)
            if (image := views.images.find(reference)) is None:
                image = await views.images.pull(reference, lambda _: None)
        except PrismError as error:
            if error.reason != PermissionDeniedError.reason:
                raise
            # The leader does not know of this call. The client repeats it.
            raise NotLeaderError("the snapshot is not on its node yet", retry_after_s=1.0) from None
        if (snapshot := views.snapshots.find(name)) is None:
            raise SnapshotNotFoundError(f"snapshot {plain_name(name)} was removed")
        state = self._pin(image, snapshot.stack, snapshot.spec)
        await views.snapshots.fetch_missing_chunks(snapshot)
        return await self._files_of_machine(state, snapshot.owner) if snapshot.is_machine else state

    async def _files_of_machine(self, state: FileState, owner: str) -> FileState:
        """Replace the blob of a machine with layers that have its files."""
        machines = self._views.machines
        blob_id = state.blobs[0]
        blobs = await machines.layers_of(owner, state.image, blob_id, self._hold)
        return replace(state, blobs=blobs)

    async def with_data(
        self, sandbox_id: str, state: FileState, path: bytes, names: Sequence[bytes]
    ) -> tuple[FileState, Record]:
        """Repeat `sandbox`, whose result was `state`, with the data in a path, and of `names`."""
        needed = await self.run(state, _find_on_disk, path)
        return await self.sandbox(sandbox_id, (*needed.split(b"\0"), *names))

    async def sandbox(
        self, sandbox_id: str, needed: tuple[bytes, ...] = ()
    ) -> tuple[FileState, Record]:
        """Return the files that a sandbox has now, and its record. See `SourceDisk.needed`."""
        views = self._views
        holding = hold_files(views.sandboxes, views.snapshots, sandbox_id, for_files=True)
        async with holding as (record, disk):
            owner = split_owner(parse_spec(record.wanted.spec).image)[0]
            if (image := views.images.load(record.image, owner)) is None:
                raise WrongStateError("the image of the sandbox was removed from its node")
            source = replace(disk, needed=needed, may_omit=True)
            saved = await self._layers.save(source, record.wanted.project, self._hold)
            self._runner = self._layers.runner_near(disk, self._owner)
            blobs = [blob_id for blob_id, _ in saved.layers]
            state = self._pin(image, blobs, record.wanted.spec)
            return replace(state, has_digests=saved.has_digests), copy.copy(record)

    async def initial_files_of(self, state: FileState, record: Record) -> FileState:
        """Return the files that a sandbox had at its creation.

        The arguments are the result of `sandbox`.
        """
        if not record.began_with_disk:
            return FileState(state.image, record.layers, state.spec)
        if record.layers:
            below = self._pin(state.image, record.layers, record.wanted.spec)
            return await self._files_of_machine(below, split_owner(state.spec.image)[0])
        reference = record.wanted.pin or state.spec.image
        if self._views.snapshots.find(key_of(reference)) is None:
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

    async def run(
        self, state: FileState, read: Callable[..., Iterator[_Response]], *arguments: object
    ) -> _Response:
        """Return the only response of a generator, which is as for `send`."""
        responses = self._responses((state,), read, arguments)
        return (await self._in_turn(lambda: [*responses]))[0]

    async def send(
        self,
        write: Callable[[Message], Awaitable[None]],
        states: Sequence[FileState],
        read: Callable[..., Iterator[Message]],
        *arguments: object,
    ) -> None:
        """Send the responses of a generator. Each takes a turn, so a slow client holds no thread.

        `read` is a job. It gets the `Files` of the states, and then the arguments.
        """
        responses = self._responses(states, read, arguments)
        try:
            while (response := await self._in_turn(lambda: next(responses, None))) is not None:
                await write(response)
        except BaseException:
            await run_in_thread(responses.close)
            raise

    def _responses(
        self,
        states: Sequence[FileState],
        read: Callable[..., Iterator[_Response]],
        arguments: Sequence[object],
    ) -> Generator[_Response, None, None]:
        files = Files(self._views.steps.trees, states, self._stop)
        return self._runner.stream(read, files, *arguments)

    async def _in_turn(self, work: Callable[[], _Result]) -> _Result:
        def run() -> _Result:
            on_stop(self._stop.set)
            return work()

        return await self._views.threads.run(self._owner, run)


@dataclass(frozen=True, slots=True)
class Files:
    """The one or two states that a job reads. Methods block."""

    trees: StepTrees
    states: Sequence[FileState]
    stop: threading.Event

    @contextlib.contextmanager
    def view(self) -> Iterator[View]:
        """Open the only state."""
        with _open_views(self.trees, self.states, self.stop) as ((view,), _, _):
            yield view

    @contextlib.contextmanager
    def comparison(self) -> Iterator[Comparison]:
        """Open the old and the new state."""
        with _open_views(self.trees, self.states, self.stop) as ((old, new), ignored, prepared):
            yield Comparison(old, new, ignored, prepared)


@form_of(Files)
class _FilesForm(Form):
    trees: StepTrees
    states: list[tuple[ImageForm, Sequence[str], sandbox_pb2.SandboxSpec, Step | None]]
    stop: threading.Event

    @classmethod
    def of(cls, files: Files) -> Self:
        states = [(ImageForm.of(it.image), it.blobs, it.spec, it.step) for it in files.states]
        return cls(files.trees, states, files.stop)

    def build(self) -> Files:
        states = [FileState(it.build(), blobs, spec, step) for it, blobs, spec, step in self.states]
        return Files(self.trees, states, self.stop)


@job()
def _find_on_disk(files: Files, path: bytes) -> Iterator[bytes]:
    with files.view() as view:
        top = find_top(view, path)
        yield b"\0".join(view.disk_paths(top.path if top else path[1:]))


@contextlib.contextmanager
def _open_views(
    trees: StepTrees, states: Sequence[FileState], stop: threading.Event
) -> Iterator[tuple[list[View], set[bytes], set[bytes]]]:
    """Return a view of each state, and the other arguments of a `Comparison`."""

    def check_stop() -> None:
        if stop.is_set():
            raise OSError(errno.ECANCELED, "the call was cancelled")

    def open_view(state: FileState) -> View:
        layout = find_layout(files, state.image, state.spec, check_stop)
        ignored.update(layout.ignored)
        prepared.update(layout.prepared)
        if (step := state.step) is not None:
            found = trees.files(step)
            lower = partial(trees.levels.read, step.checkpoint.layers)
            tree = found.tree
            read_piece = piece_reader(step.log, found.places, lower)
        else:
            tree = trees.levels.tree(state.blobs)
            read_piece = partial(trees.levels.read, state.blobs)
        return View(files, state.image, tree, read_piece, layout.layout, check_stop)

    ignored = set[bytes]()
    prepared = set[bytes]()
    with contextlib.closing(ImageFiles()) as files:
        yield [*map(open_view, states)], ignored, prepared
