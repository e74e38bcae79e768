"""The histories of sandboxes: in which logs their steps are (docs/adr/0200).

A history has one *stream* for each time that its sandbox was placed on a node. It has a row
until some time after its sandbox is deleted, and then moves to the archive.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import takewhile
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_contract.image_names import project_of_owner
from prism_contract.limits import MIB
from prism_contract.reasons import CLUSTER_FAULTS
from prism_control.state.archive import Archive
from prism_control.state.catalogue import Catalogue
from prism_control.state.logs import LogRow, LogTable, Phase, PulledImage
from prism_control.state.model import SandboxRow, SandboxState, is_placed
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import Kind, SavedRow
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import OnNodeLoss, Pairs, Spec, mounted_by
from prism_daemon_base.limit_use import LimitUse, of_projects
from prism_daemon_base.objects import stream_position

#: Size of all rows, which each control node keeps in memory.
HISTORIES_BYTES_MAX: Final = 1024 * MIB
#: Size of the rows of one owner, so that one owner cannot fill the table. A stopped sandbox keeps
#: its row, and 100,000 of them must fit.
OWNER_HISTORIES_BYTES_MAX: Final = 512 * MIB
#: The first command version with these two limits.
LARGE_TABLE_VERSION: Final = 3
#: The limits of earlier command versions: for all rows, and for those of one owner.
_EARLIER_LIMITS: Final = 256 * MIB, 64 * MIB
#: Estimated memory of a row without its spec and annotations.
_ROW_BYTES: Final = 768
#: Estimated memory of one score or text, besides its content.
_ANNOTATION_BYTES: Final = 160


class Stream(Struct, frozen=True, array_like=True, gc=False):
    """The steps that a sandbox has written to one log.

    Attributes:
        last_step: Set when the sandbox has continued on another node. Later steps in the log are
            not part of the history.
        pulled: The digest of its image, if its node has pulled that from a registry.
        earlier_step: The step of an earlier stream whose data this stream need not repeat.
    """

    id: str
    log_id: str
    placed_epoch: int
    last_step: int | None = None
    pulled: str = ""
    earlier_step: int | None = None

    @property
    def position(self) -> int:
        """How many streams its log had before it."""
        return stream_position(self.id)

    def may_have(self, step: int) -> bool:
        """Return whether a step with this number would be part of the history."""
        return self.last_step is None or step <= self.last_step


def stream_until(step: SavedRow) -> Stream:
    """Return the steps from which the snapshot of a step is made."""
    return Stream(step.stream, step.log_id, placed_epoch=0, last_step=step.step_number)


class HistoryRow(Struct, frozen=True, array_like=True, gc=False):
    """The history of one sandbox. `id`, `name`, `spec` and `create_ms` are those of the sandbox.

    Attributes:
        streams: The oldest first.
        is_open: Whether a node may still write to the last stream.
        base: The base snapshot, whose data the logs do not repeat; empty if there is none.
        pins: The images and the mounts that its steps need.
        image: The one of these that is the latest image of the sandbox.
        origin: While the sandbox can be restored: its first `Spec.image` and `Spec.image_object`.
        expire_ms: When it is removed; 0 while the sandbox exists.
        version: Rises with each change of `scores` or `metadata`.
        cluster_fault: As in prism.history.v1.History, like `recoveries`.
    """

    id: str
    name: str
    owner: str
    spec: Spec
    create_ms: int
    streams: tuple[Stream, ...] = ()
    is_open: bool = False
    base: str = ""
    pins: tuple[str, ...] = ()
    image: str = ""
    origin: tuple[str, str] = ("", "")
    expire_ms: int = 0
    scores: tuple[tuple[str, float], ...] = ()
    metadata: Pairs = ()
    version: int = 0
    cluster_fault: str = ""
    recoveries: int = 0

    @property
    def references(self) -> tuple[str, ...]:
        """The objects that it keeps."""
        return (self.base, *self.pins) if self.base else self.pins

    def steps_below(self, stream: Stream) -> list[tuple[Stream, int]]:
        """Return the earlier steps whose data a stream does not repeat, the latest first."""
        if (number := stream.earlier_step) is None:
            return []
        before = takewhile(lambda it: it.id != stream.id, self.streams)
        earlier = next((it for it in before if it.may_have(number)), None)
        # A recovery drops a stream if a node says that it is empty.
        return [] if earlier is None else [(earlier, number), *self.steps_below(earlier)]

    @property
    def end_ms(self) -> int:
        """When its sandbox was deleted, if `expire_ms` is set."""
        return self.expire_ms - self.spec.history_ms

    @property
    def annotation_bytes(self) -> int:
        """Size of its scores and its metadata."""
        texts = sum(len(key) + len(value.encode()) for key, value in self.metadata)
        return texts + sum(len(key) + 8 for key, _ in self.scores)

    @property
    def row_bytes(self) -> int:
        """About how much memory the row takes."""
        size = _ROW_BYTES + spec_bytes(self.spec)
        count = len(self.scores) + len(self.metadata)
        return size + count * _ANNOTATION_BYTES + self.annotation_bytes if count else size


class ResumeHistory(Struct, frozen=True, array_like=True, gc=False, tag=138):
    """Lets a sandbox that `awaits_history` start. Result: Applied, or Refused.

    Attributes:
        ends: The id and the `last_step` of each stream that was read; -1 for an empty stream.
        step: For a sandbox that is restored: the step from which it starts.
        pin: The snapshot of that step. Empty means that no step has files.
        calls: The new `Recovery.calls`. None if its last node has recorded nothing.
        skipped: How many numbers after the last step may have been answered.
        is_replicated: Each log with data of the step is in an object store, or two nodes have just
            shown that they have that data.
    """

    sandbox_id: str
    epoch: int
    ends: tuple[tuple[str, int], ...]
    step: int = 0
    pin: str = ""
    skipped: int = 0
    calls: bytes | None = None
    is_replicated: bool = False


class DelayHistory(Struct, frozen=True, array_like=True, gc=False, tag=139):
    """Records what a sandbox that `awaits_history` waits for. Result: Applied.

    Attributes:
        is_final: All nodes with its steps were removed, so the sandbox fails.
    """

    sandbox_id: str
    epoch: int
    message: str
    is_final: bool = False


class RejectNode(Struct, frozen=True, array_like=True, gc=False, tag=160):
    """Takes a sandbox that `awaits_history` from its new node. Result: Applied."""

    sandbox_id: str
    epoch: int


class DetachSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=161):
    """Takes stopped sandboxes from a node, if their histories have their files. Result: Applied."""

    node_id: str
    sandbox_ids: tuple[str, ...]


def table_limits(command_version: int) -> tuple[int, int]:
    """Return the maximum size of all rows, and of the rows of one owner."""
    if command_version < LARGE_TABLE_VERSION:
        return _EARLIER_LIMITS
    return HISTORIES_BYTES_MAX, OWNER_HISTORIES_BYTES_MAX


class HistoryTable:
    """All histories, and their logs. Only commands may change them."""

    def __init__(
        self, catalogue: Catalogue, nodes: Mapping[str, NodeRow], now_ms: Callable[[], int]
    ) -> None:
        self._catalogue = catalogue
        self._nodes = nodes
        # Durable.
        #: By the id of the sandbox, the oldest first.
        self.rows: dict[str, HistoryRow] = {}
        self.logs = LogTable(catalogue, now_ms)
        self.archive = Archive(catalogue)

        # Derived.
        #: The ids of the sandboxes that are placed, and for which `awaits_history` is set.
        self.awaited: set[str] = set()
        #: By the id of a LOST sandbox: the id of its node.
        self._lost: dict[str, str] = {}
        #: By owner: the rows whose sandboxes are deleted, by id; and their size.
        self.finished: dict[str, dict[str, HistoryRow]] = {}
        self.finished_bytes = Counter[str]()
        #: By `Stream.log_id`: how many streams the rows have in the log.
        self._streams = Counter[str]()
        #: By `Stream.log_id`: how many of the streams are open.
        self._open_streams = Counter[str]()
        #: By `Stream.log_id`: how many of the streams belong to sandboxes that exist.
        self._living_streams = Counter[str]()
        #: By the `Stream.log_id` of an open stream, and that of a step on which it builds: how many
        #: such pairs there are. The two logs differ.
        self.built_on = Counter[tuple[str, str]]()
        self._by_owner: dict[str, dict[str, HistoryRow]] = {}
        self._bytes = Counter[str]()

    def of_owner(self, owner: str) -> Mapping[str, HistoryRow]:
        """Return the histories of an owner by their ids, the oldest first."""
        return self._by_owner.get(owner, {})

    def is_written(self, log_id: str) -> bool:
        """Return whether a node may still add to a log."""
        log = self.logs.rows.get(log_id)
        return self._open_streams[log_id] > 0 or (log is not None and log.phase is Phase.DRAFT)

    def has_rows_in(self, log: LogRow) -> bool:
        """Return whether a history that is not archived, or a step's snapshot, needs a log."""
        has_histories = log.is_in_use and (log.origin or log.id) in self._streams
        return has_histories or self.logs.is_pinned(log)

    def is_recoverable_from(self, log: LogRow) -> bool:
        """Return whether a sandbox with steps in a log exists. It trusts only the first writer."""
        return self._living_streams[log.id] > 0

    def may_release(self, log: LogRow, before_ms: int) -> bool:
        """Return whether a log is a draft, or all that needed it has expired before a time."""
        return log.is_draft or (0 < log.expire_ms < before_ms and not self.has_rows_in(log))

    def replaces_disk(self, row: SandboxRow) -> bool:
        """Return whether a sandbox is stopped on a node, and another place has its exact files."""
        if not (row.has_last_step and row.state is SandboxState.STOPPED and row.node_id):
            return False
        if row.spec.volumes or row.spec.private or row.spec.gang:
            return False  # its place matters to others
        # After a move, the last stream is empty, and an earlier one has the last step.
        history = self.rows[row.id]
        streams = [it for it in history.streams if it.placed_epoch == row.placed_epoch]
        streams += [earlier for it in streams for earlier, _ in history.steps_below(it)]
        return all(self._outlives(self.logs.rows[it.log_id], row.node_id) for it in streams)

    def _outlives(self, log: LogRow, node_id: str) -> bool:
        """Return whether the steps of a log can be restored without a node."""
        if log.is_damaged or not all(it.pin for it in log.images):
            return False
        others = (self._nodes.get(it) for it in log.in_sync.holders if it != node_id)
        return bool(log.in_sync.store) or any(it and it.state is NodeState.READY for it in others)

    def can_go_on(self, row: SandboxRow, node_id: str) -> bool:
        """Return whether a node can still add steps to the last stream of a sandbox."""
        logs = (self.logs.rows.get(it.log_id) for it in self.rows[row.id].streams[-1:])
        return any(
            log and log.writer == node_id and node_id in log.holders and not log.is_complete
            for log in logs
        )

    def limit_use(self, command_version: int) -> LimitUse:
        """Return how near the rows are to the limits of `has_room`."""
        use = of_projects("history_rows", self._bytes, *table_limits(command_version))
        return use._replace(project=project_of_owner(use.project) or use.project)

    def has_room_for_annotations(self, owner: str, command_version: int) -> bool:
        """Like `has_room`, with twice the limits: creates are refused long before a reward is."""
        all_max, own_max = table_limits(command_version)
        return self._bytes[owner] // 2 < own_max and self._bytes.total() // 2 < all_max

    def has_room(self, owner: str, spec: Spec, command_version: int) -> bool:
        """Return whether the limits allow one more history."""
        all_max, own_max = table_limits(command_version)
        more_bytes = _ROW_BYTES + spec_bytes(spec)
        return (
            self._bytes[owner] + more_bytes <= own_max
            and self._bytes.total() + more_bytes <= all_max
        )

    def follow(self, row: SandboxRow, owner: str, now_ms: int) -> None:
        """Update the history of a sandbox after the sandbox was created or has changed."""
        spec = row.spec
        is_deleted = row.state is SandboxState.DELETED
        old = self.rows.get(row.id)
        if is_deleted and (old is None or old.expire_ms):
            return
        new = old or HistoryRow(row.id, row.name, owner, spec, row.create_ms)
        if row.recovery is None and not row.restored_epoch and row.pin == spec.image_object:
            new = replace(new, base=new.base or self._choose_base_snapshot(spec))
            if spec.on_node_loss is OnNodeLoss.RESTORE:
                new = replace(new, origin=(spec.image, spec.image_object))
        if is_placed(row) and not self._is_writing(row, new):
            key = f"{row.id}.{now_ms:x}.{row.revision:x}"
            log_id = self.logs.open_stream(
                key, owner, self._nodes[row.node_id], self._nodes.values(), now_ms
            )
            key += f".{self.logs.rows[log_id].streams - 1}"
            new = replace(new, streams=(*new.streams, Stream(key, log_id, row.placed_epoch)))
        images = map(self._catalogue.image_of, (row.pin, row.restore.pin if row.restore else ""))
        pins = tuple(filter(None, dict.fromkeys((*new.pins, *images, *mounted_by(spec)))))
        # The node of a LOST sandbox can return with it.
        is_open = is_placed(row) or (new.is_open and row.state is SandboxState.LOST)
        new = replace(new, spec=spec, pins=pins, is_open=is_open)
        if row.reason or row.recovery or new.cluster_fault:
            recoveries = row.recovery.count if row.recovery else 0
            new = replace(new, cluster_fault=_cluster_fault(row, new), recoveries=recoveries)
        if row.pin:
            new = replace(new, image=self._catalogue.image_of(row.pin))
        if is_deleted:
            new = replace(new, origin=("", ""), expire_ms=now_ms + spec.history_ms)
        if new != old:
            self.put(new, now_ms)
        self.index(row)

    def index(self, row: SandboxRow) -> None:
        """Update the derived indexes for a sandbox."""
        is_awaited = row.awaits_history and row.state is SandboxState.SCHEDULED
        (self.awaited.add if is_awaited else self.awaited.discard)(row.id)
        if row.state is SandboxState.LOST:
            self._lost[row.id] = row.node_id
        else:
            self._lost.pop(row.id, None)

    def close_lost(self, node_id: str, reported: Collection[str], now_ms: int) -> None:
        """Close the streams of the LOST sandboxes without which a node has returned."""
        for key in sorted(key for key, node in self._lost.items() if node == node_id):
            if key not in reported and self.rows[key].is_open:
                self.put(replace(self.rows[key], is_open=False), now_ms)

    def _is_writing(self, row: SandboxRow, history: HistoryRow) -> bool:
        return any(
            it.placed_epoch == row.placed_epoch and self.logs.rows[it.log_id].writer == row.node_id
            for it in history.streams[-1:]
        )

    def _choose_base_snapshot(self, spec: Spec) -> str:
        start = self._catalogue.rows.get(spec.image_object)
        if start is None or not start.is_snapshot or spec.memory_format:
            return ""
        if start.kind is Kind.SNAPSHOT and start.is_durable and not start.expire_ms:
            return start.reference
        # Temporary snapshots are too many to keep, but have the lower layers of their source.
        source = self.rows.get(start.sandbox_id)
        return "" if source is None else source.base

    def note_image(self, row: SandboxRow, digest: str, now_ms: int) -> None:
        """Record the digest of a tag that a sandbox's node has pulled."""
        history = self.rows.get(row.id)
        if history is None or not history.is_open or row.spec.image_object:
            return
        *earlier, stream = history.streams
        if not stream.pulled:
            self.put(replace(history, streams=(*earlier, replace(stream, pulled=digest))), now_ms)
        log = self.logs.rows[stream.log_id]
        if len(log.images) < log.streams and all(it.digest != digest for it in log.images):
            self.logs.put(replace(log, images=(*log.images, PulledImage(digest, row.spec.image))))

    def put(self, row: HistoryRow, now_ms: int) -> None:
        """Add or replace a history."""
        old = self.rows.get(row.id)
        self.rows[row.id] = self._by_owner.setdefault(row.owner, {})[row.id] = row
        self._count(row, 1)
        self._catalogue.keep_for_history(row.owner, row.references, ())
        self._catalogue.pin(row.origin[1])
        if row.expire_ms:
            self.finished.setdefault(row.owner, {})[row.id] = row
        if old is not None:
            self._release(old)
            if old.streams is not row.streams:
                kept = {it.id for it in row.streams}
                for each in (it for it in old.streams if it.id not in kept):
                    self.logs.remove_stream(each.log_id, each.position, now_ms, has_data=False)

    def remove(self, rows: Iterable[HistoryRow], now_ms: int) -> None:
        """Remove finished histories."""
        for row in rows:
            self._forget(row)
            self.remove_streams(row.streams, now_ms)

    def remove_streams(self, streams: Iterable[Stream], now_ms: int) -> None:
        """Let the logs free the steps of a removed history."""
        for each in streams:
            self.logs.remove_stream(each.log_id, each.position, now_ms, has_data=True)

    def pulled_images(self, row: HistoryRow) -> list[PulledImage]:
        """Return the images of registries that logs keep for a history."""
        logs = ((it.pulled, self.logs.find(it.log_id)) for it in row.streams if it.pulled)
        return [it for digest, log in logs if log for it in log.images if it.digest == digest]

    def as_archived(self, row: HistoryRow) -> HistoryRow:
        """Return a history that pins its pulled images itself, so that its logs need not."""
        pulled = [it.pin for it in self.pulled_images(row) if it.pin]
        return replace(row, pins=tuple(dict.fromkeys((*row.pins, *pulled)))) if pulled else row

    def forget_archived(self, rows: Iterable[HistoryRow]) -> None:
        """Drop the rows of histories that a part has. Their streams stay."""
        times_ms: dict[str, int] = {}
        for row in rows:
            for each in row.streams:
                self.logs.keep_unpinned_image(each.log_id, each.pulled)
            self._forget(self.rows[row.id])
            for each in row.streams:
                times_ms[each.log_id] = max(times_ms.get(each.log_id, 0), row.expire_ms)
        for log_id, expire_ms in times_ms.items():
            if (log := self.logs.find(log_id)) is not None:
                self.logs.put(replace(log, expire_ms=max(log.expire_ms, expire_ms)))

    def _forget(self, row: HistoryRow) -> None:
        del self.rows[row.id], self._by_owner[row.owner][row.id], self.finished[row.owner][row.id]
        self._release(row)
        if not self.finished[row.owner]:
            del self.finished[row.owner], self.finished_bytes[row.owner]
        if not self._by_owner[row.owner]:
            del self._by_owner[row.owner], self._bytes[row.owner]

    def _release(self, row: HistoryRow) -> None:
        self._count(row, -1)
        self._catalogue.keep_for_history(row.owner, (), row.references)
        self._catalogue.unpin(row.origin[1])
        for log_id in dict.fromkeys(it.log_id for it in row.streams):
            if not self._streams[log_id]:
                del self._streams[log_id], self._open_streams[log_id], self._living_streams[log_id]
                self.logs.drop_images(log_id)

    def _count(self, row: HistoryRow, sign: int) -> None:
        self._bytes[row.owner] += (size_bytes := sign * row.row_bytes)
        if row.expire_ms:
            self.finished_bytes[row.owner] += size_bytes
        for stream in row.streams:
            self._streams[stream.log_id] += sign
            if not row.expire_ms:
                self._living_streams[stream.log_id] += sign
        if row.is_open:
            last = row.streams[-1]
            self._open_streams[last.log_id] += sign
            for earlier, _ in row.steps_below(last):
                if earlier.log_id != last.log_id:
                    key = last.log_id, earlier.log_id
                    self.built_on[key] += sign
                    if not self.built_on[key]:
                        del self.built_on[key]


def _cluster_fault(row: SandboxRow, history: HistoryRow) -> str:
    """Return the fault that has ended a sandbox, unless the sandbox has gone on with its files."""
    if row.state is SandboxState.READY:
        return row.interrupted_by if len(history.streams) > 1 and row.recovery is None else ""
    return row.reason if row.reason in CLUSTER_FAULTS else history.cluster_fault
