"""Makes snapshots of steps: first the metadata, and the data when it is read (docs/adr/0200)."""

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace
from prism.agent.v1 import steps_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1.snapshot_pb2 import SNAPSHOT_KIND_STEP

from prism_agent.api.step_files import StepOpener, find_entries, find_in_stream
from prism_agent.data.chunks.grants import NewBlob
from prism_agent.data.content.leases import Lease
from prism_agent.data.content.progress import OnProgress
from prism_agent.data.images.image import Image
from prism_agent.data.logs import steps
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import is_outage
from prism_agent.data.logs.segment import ENTRY, IS_CUT, Entry, damaged
from prism_agent.data.logs.source import Claims, Location, StepSource, describe_error
from prism_agent.data.logs.steps import Step, StepTrees
from prism_agent.data.logs.store import LogStore, in_thread
from prism_agent.data.snapshots.saving import Saved
from prism_agent.data.snapshots.snapshot import Snapshot, SnapshotUnusableError, key_of, plain_name
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.workers.runner import JobRunner
from prism_agent.data.workers.stopping import run_stoppable
from prism_contract.causes import HISTORY_UNREACHABLE
from prism_contract.errors import PrismError, StepPendingError, WrongStateError
from prism_contract.image_names import add_owner, split_owner
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from prism_daemon_base.programs import limit_programs

#: For how many steps the layers are remembered.
_REMEMBERED_MAX: Final = 256
#: Smaller layers are loaded before the start, because one request costs less than a lazy mount.
_EAGER_BYTES: Final = 1 * MIB


class _Layers(NamedTuple):
    """The layers with the files of a step, and its `StepCheckpoint.needs_earlier`."""

    blobs: tuple[str, ...]
    needs_earlier: bool


class StepSnapshots:
    """The snapshots of steps on this node. Each node makes its own layers from the signed log.

    Args:
        logs: Opens the replicas of logs.
        opener: Fetches the image and the snapshot on which a step is based.
        store: Stores the snapshots.
        ask_leader: Calls FindImage for a reference. Blocks, and raises a PrismError.
    """

    def __init__(
        self,
        logs: LogStore,
        opener: StepOpener,
        store: SnapshotStore,
        ask_leader: Callable[[str], image_pb2.FindImageResponse],
    ) -> None:
        self.opener = opener
        self._logs = logs
        self._store = store
        self._layers = store.layers
        self._ask_leader = ask_leader
        self._claims = Claims()
        #: By the name of a partial snapshot.
        self._sources: dict[str, StepSource] = {}
        #: By the id of a log and a step.
        self._saved: FIFOCache[tuple[str, Entry], _Layers] = FIFOCache(_REMEMBERED_MAX)
        store.layers.is_in_log = self._is_in_log

    async def make(
        self,
        wanted: steps_pb2.StepFiles,
        name: str,
        image_object: str = "",
        report: OnProgress = lambda _: None,
    ) -> tuple[Snapshot, Image, tuple[str, ...]]:
        """Store the snapshot of a step. Also return its image, and the programs that were running.

        `report` follows the load of the snapshots below the step. It may raise a StepPendingError:
        what was loaded stays for the next call.

        Raises:
            PrismError, OSError: No replica has the step, or it cannot be stored.
        """
        errors: list[PrismError | OSError] = []
        for replica in (wanted.log, *wanted.other_logs):
            try:
                with self._layers.content.lease() as lease:
                    return await self._make(wanted, replica, name, image_object, lease, report)
            except StepPendingError:
                raise
            except (PrismError, OSError) as error:
                errors.append(error)
        raise _choose_error(errors)

    async def _make(
        self,
        wanted: steps_pb2.StepFiles,
        replica: steps_pb2.Log,
        name: str,
        image_object: str,
        lease: Lease,
        report: OnProgress,
    ) -> tuple[Snapshot, Image, tuple[str, ...]]:
        owner = split_owner(wanted.name)[0]
        log = self._logs.reader(replica)
        read = partial(_read_step, log, replica, wanted)
        step, programs = await run_stoppable(partial(in_thread, log), read)
        image = await self.opener.get_below(wanted, step.checkpoint, lease.hold, report)
        if step.checkpoint.needs_earlier:
            with _reporting_outage(lambda: self._sources.get(key_of(wanted.earlier))):
                earlier = await self.opener.get_earlier(wanted, lease.hold, report)
            step = step._replace(earlier=earlier)
        saved, tables = await self._save(step, owner, lease)
        snapshot = _describe(name, owner, image, saved)
        snapshot = replace(snapshot, spec=wanted.spec, image_object=image_object)
        source = self._new_source(snapshot)
        source.location = self._location(wanted, replica, step, tables)
        loader = self._layers.loader
        missing_bytes = sum(size for it, size in saved.layers if not loader.has_all([it]))
        if wanted.loads_all or missing_bytes <= _EAGER_BYTES:
            with loader.offered(snapshot.blobs, [source]), _reporting_outage(lambda: source):
                await loader.complete(snapshot.blobs, owner)
            snapshot = replace(snapshot, is_partial=False)
        await self._store.put(snapshot, waits_for_disk=False)  # as for a fork
        self._sources[name] = source
        self._forget_sources()
        self._store.content.on_change()
        return snapshot, image, programs

    async def _save(self, step: Step, owner: str, lease: Lease) -> tuple[Saved, dict[str, bytes]]:
        # The layers of an earlier step are reused, so the cost depends on the changes since then.
        kept = {it.blobs for it in self._store.all() if it.is_partial}
        earlier = filter(None, (self._saved.get((step.log.id, it)) for it in reversed(step.steps)))
        usable = (it for it, _ in earlier if it in kept or self._layers.loader.has_all(it))
        lower = next(usable, step.earlier or step.checkpoint.layers)
        for blob_id in lower:
            lease.hold(blob_id)
        trees = self.opener.trees
        layer = NewBlob(self._layers.chunks, lease.hold)
        try:
            saved, tables = await self._layers.save_tree(
                owner, lambda: JobRunner(owner).call(StepTrees.save, trees, step, lower, layer)
            )
        except OSError:
            # No source can repair the metadata of these layers, so the next attempt does without.
            for each in step.steps:
                self._saved.pop((step.log.id, each), None)
            raise
        blobs = tuple(blob_id for blob_id, _ in saved.layers)
        self._saved[step.log.id, step.steps[-1]] = _Layers(blobs, step.checkpoint.needs_earlier)
        return saved, tables

    def _is_in_log(self, blobs: Sequence[str], log_id: str) -> bool:
        own = (it for key, it in self._saved.items() if key[0] == log_id)
        if not any(it.blobs == blobs and not it.needs_earlier for it in own):
            return False
        log = self._logs.open(steps_pb2.Log(id=log_id, key=self._logs.public_key))
        return isinstance(log, LogWriter) and not log.lost_before

    # ── sources ──

    def source(self, snapshot: Snapshot) -> StepSource:
        """Return the source for the layers of a step. Thread-safe."""
        return self._sources.setdefault(snapshot.name, self._new_source(snapshot))

    def _new_source(self, snapshot: Snapshot) -> StepSource:
        locate = partial(self._locate, snapshot)
        source = StepSource(self._layers.chunks, self._claims, locate, snapshot.reference)
        source.is_in_use = partial(self._is_in_use, snapshot)
        return source

    def _is_in_use(self, snapshot: Snapshot) -> bool:
        if self._layers.loader.fetcher.is_closed or not self._is_partial(snapshot.name):
            return False
        return snapshot.blobs in self._store.users().values()

    def _is_partial(self, name: str) -> bool:
        snapshot = self._store.find(name)
        return snapshot is not None and snapshot.is_partial

    def _forget_sources(self) -> None:
        for name in [*self._sources]:
            if not self._is_partial(name):
                del self._sources[name]

    def _locate(self, snapshot: Snapshot, reference: str) -> Location:
        """Find the chunks of a snapshot in the log of a step: its own, or one that it builds on."""
        wanted = steps_pb2.StepFiles.FromString(self._ask_leader(reference).step)
        errors: list[PrismError | OSError] = []
        for replica in (wanted.log, *wanted.other_logs):
            try:
                step, _ = _read_step(self._logs.reader(replica), replica, wanted)
                runner = JobRunner(snapshot.owner)
                tables = runner.call(StepTrees.locate, self.opener.trees, step, snapshot.blobs)
                return self._location(wanted, replica, step, tables)
            except (PrismError, OSError) as error:
                errors.append(error)
        raise _choose_error(errors)

    def _location(
        self,
        wanted: steps_pb2.StepFiles,
        first: steps_pb2.Log,
        step: Step,
        tables: dict[str, bytes],
    ) -> Location:
        others = (it for it in (wanted.log, *wanted.other_logs) if it != first)
        earlier = wanted.earlier if step.checkpoint.needs_earlier else ""
        return Location([*map(self._logs.reader, (first, *others))], tables, earlier)


@contextlib.contextmanager
def _reporting_outage(find_source: Callable[[], StepSource | None]) -> Iterator[None]:
    """Make the error of a load temporary if its source has met an outage meanwhile."""
    began_s = time.monotonic()
    try:
        yield
    except PrismError as error:
        source = find_source()
        if is_outage(error) or source is None or source.outage_s < began_s:
            raise
        raise _unreachable(error) from None


def _choose_error(errors: Sequence[PrismError | OSError]) -> PrismError | OSError:
    """Return the error to raise after all replicas have failed. Prefer a temporary error."""
    if outage := next(filter(is_outage, errors), None):
        return outage if isinstance(outage, PrismError) else _unreachable(outage)
    return errors[0]


def _unreachable(error: PrismError | OSError) -> WrongStateError:
    return WrongStateError(describe_error(error), reason=HISTORY_UNREACHABLE, retry_after_s=1.0)


def _read_step(
    log: LogReader, replica: steps_pb2.Log, wanted: steps_pb2.StepFiles
) -> tuple[Step, tuple[str, ...]]:
    """Return a step, and its programs. Blocking. Raises a PrismError or an OSError."""
    if len(wanted.entries) % ENTRY.size:
        raise damaged("its index is invalid")
    if entries := [*map(Entry._make, ENTRY.iter_unpack(wanted.entries))]:
        entries = find_entries(entries, wanted.name)
    else:
        log.refresh(replica.version, replica.size_bytes_min)
        entries = JobRunner(replica.owner).call(find_in_stream, log, wanted.stream, wanted.name)
    if not entries:
        raise damaged("a replica lacks the step")
    if entries[-1].flags & IS_CUT:
        text = f"{plain_name(wanted.name)} lacks some directories: use another step"
        raise SnapshotUnusableError(text, reason="STEP_HAS_GAP")
    first, last = steps.read_records(log, [entries[0], entries[-1]])
    if first.checkpoint is None:
        raise damaged("a step has no checkpoint")
    step = Step(log, steps.steps_to_replay(entries, entries[-1].number), first.checkpoint)
    return step, limit_programs(steps.parse_step(last).programs)


def _describe(name: str, owner: str, image: Image, saved: Saved) -> Snapshot:
    return Snapshot(
        id=generate_id("snap"),
        name=name,
        kind=SNAPSHOT_KIND_STEP,
        image=add_owner(owner, image.reference),
        image_digest=image.digest,
        image_content_digest=image.content_digest,
        image_bytes=image.size_bytes,
        host_directories=tuple(image.directories),
        disk_bytes=0,
        data_bytes=saved.data_bytes,
        layers=saved.layers,
        needs_disk=saved.needs_disk,
        hole_bytes=saved.hole_bytes,
        file_bytes=saved.file_bytes,
        is_partial=True,
        sandbox_id="",
        sandbox_name="",
        create_time_s=time.time(),
        spec=b"",
    )
