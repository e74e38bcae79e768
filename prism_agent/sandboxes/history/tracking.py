"""Finds the changes of a sandbox's steps: in the agent while they are small, then in a worker."""

import contextlib
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.new_chunks import ChunkSink
from prism_agent.data.logs.steps import StepCheckpoint, StepRecord
from prism_agent.data.logs.tracker import Changes, FileTracker
from prism_agent.data.snapshots.inodes import Fingerprint
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.saving import DiskAccess
from prism_agent.data.snapshots.scan import is_unchanged
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.workers.grants import OpenFile, Progress
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import JobRunner, WorkerLostError, prepare_workers
from prism_agent.sandboxes.history.changed_paths import ChangedPaths, list_changed_paths
from prism_agent.sandboxes.history.list_file import ListFile, create_file, read_list, write_list
from prism_contract.errors import PrismError


class _Cache(NamedTuple):
    """What the agent knows of a `FileTracker`."""

    disk_key: str
    fingerprint: Fingerprint | None
    own_bytes: int = 0
    shared_bytes: int = 0
    shared_id: int = 0
    is_cut: bool = False
    has_containers: bool = False


class Tracking:
    """Runs the `FileTracker` of one sandbox, and has the same rules for its caller."""

    def __init__(self, layers: SnapshotLayers, log: LogWriter, stream: str, project: str) -> None:
        self._markers = layers.marker_directory
        self._sink = ChunkSink(log, stream)
        self._arguments = layers.levels, log, self._sink, stream
        self.runner = JobRunner(project)
        self.cache = _Cache("", None)
        self._directory = log.replica.directory.parent
        #: Whether the sizes in `cache` are in memory.
        self.is_loaded = False
        #: The tracker's state from `unload` until the next step that reads the disk.
        self._list_file: ListFile | None = None
        #: Held during each call on the runner.
        self._lock = threading.Lock()

    def is_unchanged(self, source: SourceDisk) -> bool:
        """Return True if a running sandbox surely has the files of the last `read`."""
        is_same = source.guest is not None and source.key == self.cache.disk_key
        return is_same and is_unchanged(source.path, self.cache.fingerprint)

    def read(
        self,
        source: SourceDisk,
        below: tuple[Image, StepCheckpoint],
        spec: sandbox_pb2.SandboxSpec,
        check: Callable[[int], None],
        *,
        is_new: bool,
    ) -> tuple[Changes, ChangedPaths | None]:
        """Return the changes since the last call. See `FileTracker.read` and `JobRunner.call`."""
        if self.is_unchanged(source):
            return Changes(), None
        access = None if is_new else DiskAccess(source, self._markers)

        prepare_workers(_read)  # the next step may be large

        def attempt() -> tuple[Changes, ChangedPaths | None]:
            record, paths, self.cache = self.runner.call(
                _read,
                self.runner,
                self._arguments,
                self._list_file,
                source,
                access,
                *below,
                spec,
                Progress(check),
            )
            self._list_file = None
            added_bytes = self._sink.added_bytes
            self._sink.added_bytes = 0
            return Changes(record, added_bytes, self.cache.is_cut, self.cache.has_containers), paths

        with self._lock, contextlib.ExitStack() as stack:
            stack.callback(self._sink.remove_drafts)
            self.cache = self.cache._replace(fingerprint=None)
            self.is_loaded = True
            with contextlib.suppress(WorkerLostError):  # no client could repeat a step
                return attempt()
            return attempt()

    def unload(self) -> None:
        """Move the list of files from memory to disk, unless a step is using it. Blocking."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            with contextlib.suppress(OSError, PrismError):  # then the disk is read again
                file = create_file(self._directory)
                if digest := self.runner.call(_write_list, self.runner, file):
                    self._list_file = ListFile(file, digest)
            self.runner = JobRunner(self.runner.project, near=self.runner)
            self.is_loaded = False
        finally:
            self._lock.release()


@job()
def _write_list(runner: JobRunner, file: OpenFile) -> bytes | None:
    state = runner.state and runner.state.dump()
    runner.state = None
    return write_list(file, state) if state else None


@job()
def _read(
    runner: JobRunner,
    arguments: tuple[Levels, LogReader, ChunkSink, str],
    list_file: ListFile | None,
    source: SourceDisk,
    access: DiskAccess | None,
    image: Image,
    checkpoint: StepCheckpoint,
    spec: sandbox_pb2.SandboxSpec,
    progress: Progress,
) -> tuple[StepRecord, ChangedPaths | None, _Cache]:
    tracker: FileTracker = runner.state or FileTracker(*arguments)
    if runner.state is None and list_file and (state := read_list(list_file)):
        tracker.load(state, source)
    runner.state = tracker
    # A recovery must not lose a directory, so it returns to the last step without a gap.
    may_omit = spec.on_node_loss != sandbox_pb2.ON_NODE_LOSS_RESTORE
    source = replace(source, image=image, may_omit=may_omit)
    record, trees = tracker.read(source, access, checkpoint, progress.report)
    paths = list_changed_paths(image, spec, trees, tracker.is_cut) if trees else None
    memory = tracker.own_bytes, tracker.shared_bytes, id(tracker.shared_tree)
    cache = _Cache(source.key, tracker.fingerprint, *memory, tracker.is_cut, tracker.has_containers)
    return record, paths, cache
