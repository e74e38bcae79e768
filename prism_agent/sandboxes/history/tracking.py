"""Finds the changes of a sandbox's steps: in the agent while they are small, then in a worker."""

import contextlib
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.steps import Checkpoint, StepRecord
from prism_agent.data.logs.tracker import Changes, ChunkSink, FileTracker
from prism_agent.data.snapshots.inodes import Tables, count_inodes
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.saving import DiskAccess
from prism_agent.data.snapshots.scan import is_unchanged
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.workers.grants import Progress
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.seat import Seat, WorkerLostError, prepare_workers
from prism_agent.sandboxes.history.changed_paths import ChangedPaths, list_changed_paths

#: Up to this number of inodes, the agent itself finds out that a step has changed nothing.
_INODES_MAX: Final = 65_536


class _Cache(NamedTuple):
    """What the agent knows of a `FileTracker`. `tables` is empty if they are too large."""

    disk_key: str
    tables: Tables
    own_bytes: int = 0
    shared_bytes: int = 0
    shared_id: int = 0
    is_cut: bool = False


class Tracking:
    """Runs the `FileTracker` of one sandbox, and has the same rules for its caller."""

    def __init__(self, layers: SnapshotLayers, log: LogWriter, stream: str, project: str) -> None:
        self._markers, self._sink = layers.marker_directory, ChunkSink(log)
        self._arguments = layers.levels, log, self._sink, stream
        self.seat, self.cache = Seat(project), _Cache("", {})

    def is_unchanged(self, source: SourceDisk) -> bool:
        """Return True if a running sandbox surely has the files of the last `read`."""
        is_same = source.guest is not None and source.key == self.cache.disk_key
        return is_same and is_unchanged(source.path, self.cache.tables)

    def read(
        self,
        source: SourceDisk,
        below: tuple[Image, Checkpoint],
        spec: sandbox_pb2.SandboxSpec,
        check: Callable[[int], None],
        *,
        is_new: bool,
    ) -> tuple[Changes, ChangedPaths | None]:
        """Return the changes since the last call. See `FileTracker.read` and `Seat.call`."""
        if self.is_unchanged(source):
            return Changes(), None
        self.cache = self.cache._replace(tables={})
        access = None if is_new else DiskAccess(source, self._markers)

        prepare_workers(_read)  # the next step may be large

        def attempt() -> tuple[Changes, ChangedPaths | None]:
            record, paths, self.cache = self.seat.call(
                _read, self.seat, self._arguments, source, access, *below, spec, Progress(check)
            )
            added_bytes, self._sink.added_bytes = self._sink.added_bytes, 0
            return Changes(record, added_bytes, self.cache.is_cut), paths

        with contextlib.suppress(WorkerLostError):  # no client could repeat a step
            return attempt()
        return attempt()


@job()
def _read(
    seat: Seat,
    arguments: tuple[Levels, LogReader, ChunkSink, str],
    source: SourceDisk,
    access: DiskAccess | None,
    image: Image,
    checkpoint: Checkpoint,
    spec: sandbox_pb2.SandboxSpec,
    progress: Progress,
) -> tuple[StepRecord, ChangedPaths | None, _Cache]:
    tracker: FileTracker = seat.state or FileTracker(*arguments)
    seat.state = tracker
    if count_inodes(tracker.tables) > _INODES_MAX and tracker.is_unchanged(source):
        record, trees = StepRecord(), None
    else:
        # A recovery must not lose a directory, so it returns to the last step without a gap.
        may_omit = spec.on_node_loss != sandbox_pb2.ON_NODE_LOSS_RESTORE
        source = replace(source, image=image, may_omit=may_omit)
        record, trees = tracker.read(source, access, checkpoint, progress.report)
    paths = list_changed_paths(image, spec, trees) if trees else None
    tables = tracker.tables if count_inodes(tracker.tables) <= _INODES_MAX else {}
    memory = tracker.own_bytes, tracker.shared_bytes, id(tracker.shared_tree)
    return record, paths, _Cache(source.key, tables, *memory, tracker.is_cut)
