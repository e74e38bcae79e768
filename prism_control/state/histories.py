"""The histories of sandboxes: in which logs their steps are (docs/adr/0200).

A history has one *stream* for each time that its sandbox was placed on a node.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_contract.limits import MIB
from prism_control.state.catalogue import Catalogue
from prism_control.state.logs import LogTable, PulledImage
from prism_control.state.model import SandboxRow, SandboxState, is_placed
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import Kind
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import OnNodeLoss, Spec, mounted_by

#: Maximum size of all rows, which each control node keeps in memory, and of the rows of one owner.
HISTORIES_BYTES_MAX, OWNER_HISTORIES_BYTES_MAX = 256 * MIB, 64 * MIB
_ROW_BYTES: Final = 768


class Stream(Struct, frozen=True, array_like=True, gc=False):
    """The steps that a sandbox has written to one log.

    Attributes:
        last_step: Set when the sandbox has gone on elsewhere. Later steps in the log do not count.
        pulled: The digest of its image, if its node has pulled that from a registry.
    """

    id: str
    log_id: str
    generation: int
    last_step: int | None = None
    pulled: str = ""

    def may_have(self, step: int) -> bool:
        """Return whether a step of this stream would count."""
        return self.last_step is None or step <= self.last_step


class HistoryRow(Struct, frozen=True, array_like=True, gc=False):
    """The history of one sandbox. `id`, `name`, `spec` and `create_ms` are those of the sandbox.

    Attributes:
        streams: The oldest first.
        is_open: Whether a node may still write to the last stream.
        base: The snapshot whose data the logs do not repeat; empty if there is none.
        pins: The images and the mounts that its steps need.
        image: The one of these that is the latest image of the sandbox.
        origin: While the sandbox can be restored: its first `Spec.image` and `Spec.image_object`.
        expire_ms: When it is removed; 0 while the sandbox exists.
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


class ResumeHistory(Struct, frozen=True, array_like=True, gc=False, tag=138):
    """Lets a sandbox that `awaits_history` start. Result: Applied, or Refused.

    Attributes:
        ends: The id and the `last_step` of each stream that was read; -1 for an empty stream.
        step: For a sandbox that is restored: the step from which it starts.
        pin: The snapshot of that step. Empty means that no step has files.
    """

    sandbox_id: str
    generation: int
    ends: tuple[tuple[str, int], ...]
    step: int = 0
    pin: str = ""


class DelayHistory(Struct, frozen=True, array_like=True, gc=False, tag=139):
    """Records what a sandbox that `awaits_history` waits for. Result: Applied.

    Attributes:
        is_final: All nodes with its steps were removed, so the sandbox fails.
    """

    sandbox_id: str
    generation: int
    message: str
    is_final: bool = False


class RemoveHistories(Struct, frozen=True, array_like=True, gc=False, tag=141):
    """Removes the histories of deleted sandboxes. Result: Applied."""

    sandbox_ids: tuple[str, ...]


class HistoryTable:
    """All histories, and their logs. Only commands may change them."""

    def __init__(self, catalogue: Catalogue, nodes: Mapping[str, NodeRow]) -> None:
        self._catalogue, self._nodes = catalogue, nodes
        # Durable.
        #: By the id of the sandbox, the oldest first.
        self.rows: dict[str, HistoryRow] = {}
        self.logs = LogTable(catalogue)

        # Derived.
        #: The ids of the sandboxes that are placed, and for which `awaits_history` is set.
        self.awaited: set[str] = set()
        #: By the id of a LOST sandbox: the id of its node.
        self._lost: dict[str, str] = {}
        #: By the id of a log: how many streams it has that histories need, and that are open.
        self._streams, self._open_streams = Counter[str](), Counter[str]()
        self._by_owner: dict[str, dict[str, HistoryRow]] = {}
        self._bytes = Counter[str]()

    def of_owner(self, owner: str) -> Mapping[str, HistoryRow]:
        """Return the histories of an owner by their ids, the oldest first."""
        return self._by_owner.get(owner, {})

    def is_written(self, log_id: str) -> bool:
        """Return whether a sandbox may still add steps to a log."""
        return self._open_streams[log_id] > 0

    def has_room(self, owner: str, spec: Spec) -> bool:
        """Return whether the limits allow one more history."""
        more_bytes = _ROW_BYTES + spec_bytes(spec)
        return (
            self._bytes[owner] + more_bytes <= OWNER_HISTORIES_BYTES_MAX
            and self._bytes.total() + more_bytes <= HISTORIES_BYTES_MAX
        )

    def follow(self, row: SandboxRow, owner: str, now_ms: int) -> None:
        """Update the history of a sandbox after the sandbox was created or has changed."""
        spec, is_deleted = row.spec, row.state is SandboxState.DELETED
        old = self.rows.get(row.id)
        if is_deleted and (old is None or old.expire_ms):
            return
        new = old or HistoryRow(row.id, row.name, owner, spec, row.create_ms)
        if row.recovery is None and not row.restored_revision and row.pin == spec.image_object:
            new = replace(new, base=new.base or self._choose_base(spec))
            if spec.on_node_loss is OnNodeLoss.RESTORE:
                new = replace(new, origin=(spec.image, spec.image_object))
        if is_placed(row) and not self._is_writing(row, new):
            key = f"{row.id}.{now_ms:x}.{row.revision:x}"
            log_id = self.logs.open_stream(
                key, owner, self._nodes[row.node_id], self._nodes.values(), now_ms
            )
            new = replace(new, streams=(*new.streams, Stream(key, log_id, row.generation)))
        images = map(self._catalogue.image_of, (row.pin, row.restore.pin if row.restore else ""))
        pins = tuple(filter(None, dict.fromkeys((*new.pins, *images, *mounted_by(spec)))))
        # The node of a LOST sandbox can return with it.
        is_open = is_placed(row) or (new.is_open and row.state is SandboxState.LOST)
        new = replace(new, spec=spec, pins=pins, is_open=is_open)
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
            it.generation == row.generation and self.logs.rows[it.log_id].writer == row.node_id
            for it in history.streams[-1:]
        )

    def _choose_base(self, spec: Spec) -> str:
        start = self._catalogue.rows.get(spec.image_object)
        if start is None or not start.is_snapshot or spec.memory_format:
            return ""
        if start.kind is Kind.SNAPSHOT and start.is_durable:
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
        self._catalogue.keep_for_history(row.owner, (row.base, *row.pins), ())
        self._catalogue.pin(row.origin[1])
        if old is not None:
            self._release(old, now_ms)

    def remove(self, rows: Iterable[HistoryRow], now_ms: int) -> None:
        """Remove histories. A log goes with its last history."""
        for row in rows:
            del self.rows[row.id], self._by_owner[row.owner][row.id]
            self._release(row, now_ms)
            if not self._by_owner[row.owner]:
                del self._by_owner[row.owner], self._bytes[row.owner]

    def _release(self, row: HistoryRow, now_ms: int) -> None:
        self._count(row, -1)
        self._catalogue.keep_for_history(row.owner, (), (row.base, *row.pins))
        self._catalogue.unpin(row.origin[1])
        for log_id in dict.fromkeys(it.log_id for it in row.streams):
            if not self._streams[log_id]:
                del self._streams[log_id], self._open_streams[log_id]
                self.logs.release(log_id, now_ms)

    def _count(self, row: HistoryRow, sign: int) -> None:
        self._bytes[row.owner] += sign * (_ROW_BYTES + spec_bytes(row.spec))
        for stream in row.streams:
            self._streams[stream.log_id] += sign
        if row.is_open:
            self._open_streams[row.streams[-1].log_id] += sign
