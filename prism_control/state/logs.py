"""The logs that store histories: who writes each one, and where its replicas are (docs/adr/0200).

Invariant: each of a log's `holders` has every step that an answer has waited for, unless that
holder is `behind`.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

import enum
import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from prism_control.state.catalogue import Catalogue
from prism_control.state.failure_domains import farthest
from prism_control.state.nodes import NodeRow, NodeState, object_store_of
from prism_control.state.objects import SavedRow
from prism_daemon_base.bitmaps import count_bits, has_bit, with_bit, without_bits
from prism_daemon_base.objects import stream_position

#: A *place* is the id of a node, or this prefix and the name of an object store.
STORE: Final = "store:"
#: A log takes new streams for this time. It is removed as a whole, so it must end some time.
OPEN_MS: Final = 1_800_000
#: A log takes this many streams. It is copied as a whole, so it must not grow without end.
STREAMS_MAX: Final = 2048


class Phase(enum.IntEnum):
    """The life cycle of a log. It begins as OPEN or as DRAFT, and only goes forward."""

    #: Sandboxes write it.
    OPEN = 0
    #: A node writes it for the leader: a part of the archive, or a compacted copy of a log.
    DRAFT = 1
    #: That node is done, but nothing refers to the log yet.
    SEALED = 2
    #: It is in use, and takes no new streams.
    CLOSED = 3
    #: Only running reads and recent backups can need it.
    RETIRED = 4


class PulledImage(Struct, frozen=True, array_like=True, gc=False):
    """An image of a registry that steps need. `pin` is empty until the image is an object.

    Attributes:
        is_kept: A history was archived before there was a pin, so it relies on the log's pin.
    """

    digest: str
    name: str
    pin: str = ""
    is_kept: bool = False


class LogRow(Struct, frozen=True, array_like=True, gc=False):
    """The log to which one node appends the steps of one project's sandboxes.

    Attributes:
        writer: The id of that node.
        key: The public key with which readers check its segments.
        epoch: Rises whenever the replicas change, also across a restored backup.
        holders: The places of the replicas that can be read, at first including the writer.
        joining: The places of new replicas that may still lack answered steps.
        stale: The places of replicas that were replaced, or that no history needs.
        streams: How many streams were opened in it.
        is_complete: No sandbox writes to it, and all holders have all of it.
        size_bytes: No holder has less: the size when the log was last complete, or else 1 as soon
            as all replicas have a segment. So a replica that has vanished does not look empty.
        problem: Why its steps are not protected, as its writer reports it; empty if they are.
        lag_since_ms: Since when its replicas lag; 0 if they keep up, even if steps have gaps.
        removed: A bitmap with the `Stream.position` of each stream that no history needs.
        garbage_ms: Since when it has the data of a removed history; 0 if it has none.
        expire_ms: When its last archived history expires, or when it was retired.
        origin: For a compacted copy: the id of the first log, which its streams name.
        checked_ms: When the last finished check of its replicas began.
        checked_drains: Identifies the drains that had begun by then: the sum of their times.
        is_damaged: A replica has damage that could not be repaired, so each holder may have the
            only good copy of some steps. Only a check clears this.
        optional: The places for which answers do not wait. Each is `behind` or `joining`.
        behind: The holders that have been optional, and have not caught up since.
    """

    id: str
    owner: str
    writer: str
    key: bytes
    create_ms: int
    epoch: int
    holders: tuple[str, ...]
    joining: tuple[str, ...] = ()
    stale: tuple[str, ...] = ()
    streams: int = 0
    is_complete: bool = False
    size_bytes: int = 0
    images: tuple[PulledImage, ...] = ()
    problem: str = ""
    lag_since_ms: int = 0
    phase: Phase = Phase.OPEN
    removed: bytes = b""
    garbage_ms: int = 0
    expire_ms: int = 0
    origin: str = ""
    checked_ms: int = 0
    checked_drains: int = 0
    is_damaged: bool = False
    optional: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()

    @property
    def is_in_use(self) -> bool:
        """Whether histories need it."""
        return self.phase in (Phase.OPEN, Phase.CLOSED)

    @property
    def counts_for_quota(self) -> bool:
        """Whether it is neither a draft, nor replaced by a compacted copy."""
        return self.is_in_use or not (self.is_draft or self.garbage_ms)

    @property
    def is_draft(self) -> bool:
        """Whether only the leader that has begun it can need it."""
        return self.phase in (Phase.DRAFT, Phase.SEALED)

    @property
    def is_compactable(self) -> bool:
        """Whether it is finished, and a copy would be smaller."""
        return bool(self.garbage_ms) and self.is_complete and self.is_in_use

    @property
    def places(self) -> tuple[str, ...]:
        """The places that must get each new segment."""
        return (*self.holders, *self.joining)

    @property
    def store(self) -> str:
        """The name of the object store among its holders; empty if there is none."""
        return next((it.removeprefix(STORE) for it in self.holders if it.startswith(STORE)), "")

    @property
    def in_sync(self) -> LogRow:
        """The log without the holders that are behind."""
        if not self.behind:
            return self
        holders = tuple(it for it in self.holders if it not in self.behind)
        return replace(self, holders=holders, behind=())


class ChangeLog(Struct, frozen=True, array_like=True, gc=False, tag=135):
    """Changes a log, unless its epoch differs by now. Result: Applied.

    The attributes are as in `LogRow`. A log without any replica is removed.

    Attributes:
        streams: Only if the log still has this number of streams, it becomes complete or loses
            the replica of its writer.
    """

    log_id: str
    epoch: int
    streams: int
    holders: tuple[str, ...]
    joining: tuple[str, ...]
    stale: tuple[str, ...]
    is_complete: bool
    size_bytes: int
    problem: str
    lag_since_ms: int
    checked_ms: int = 0
    checked_drains: int = 0
    is_damaged: bool = False
    optional: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()

    @classmethod
    def to(cls, log: LogRow) -> ChangeLog:
        """Return the command that gives a log the values of a changed copy of its row."""
        return cls(log.id, *(getattr(log, name) for name in cls.__struct_fields__[1:]))


class PinLogImage(Struct, frozen=True, array_like=True, gc=False, tag=137):
    """Makes an object of a log's `PulledImage`, and ends the lease. Result: Applied."""

    log_id: str
    lease: str
    base: SavedRow


def rank_for(log_id: str, node: NodeRow) -> bytes:
    """Return a stable rank that spreads logs over nodes (rendezvous hashing)."""
    return hashlib.sha256(f"{log_id} {node.id}".encode()).digest()


class LogTable:
    """All logs. Only commands may change them."""

    def __init__(self, catalogue: Catalogue, now_ms: Callable[[], int]) -> None:
        self._catalogue = catalogue
        self._now_ms = now_ms
        #: Durable. By id, the oldest first.
        self.rows: dict[str, LogRow] = {}

        # Derived.
        #: The ids of the logs that are incomplete, or have joining or stale replicas, or an image
        #: without a pin.
        self.busy: set[str] = set()
        #: The ids of the logs that have a `problem`.
        self.lagging: set[str] = set()
        #: By owner: the size of its complete logs.
        self.complete_bytes = Counter[str]()
        self._by_place: dict[str, set[str]] = {}
        #: By writer and owner: an ordered set of the ids of the OPEN logs.
        self._by_writer: dict[tuple[str, str], dict[str, None]] = {}
        #: By `LogRow.origin`: the id of the copy.
        self._copies: dict[str, str] = {}
        #: By `Stream.log_id` and `Stream.position`: how many snapshots of steps need the stream.
        self._pinned: dict[str, Counter[int]] = {}
        catalogue.count_step = self._count_step

    def find(self, log_id: str) -> LogRow | None:
        """Return the log that now has the streams that were written to a log."""
        log = self.rows.get(self._copies.get(log_id, log_id))
        return log if log is not None and log.is_in_use else None

    def held_by(self, node_id: str) -> Iterator[LogRow]:
        """Yield the logs of which a node is a holder."""
        return map(self.rows.__getitem__, sorted(self._by_place.get(node_id, ())))

    def lagging_on(self, node_id: str) -> list[LogRow]:
        """Return the logs with a problem that a node writes."""
        keys = self.lagging.intersection(self._by_place.get(node_id, ()))
        return [self.rows[it] for it in sorted(keys) if self.rows[it].writer == node_id]

    def open_stream(
        self, stream: str, owner: str, writer: NodeRow, nodes: Iterable[NodeRow], now_ms: int
    ) -> str:
        """Count a new stream in the open log of a node and an owner, and return the log's id."""
        log = self.rows.get(next(reversed(self._by_writer.get((writer.id, owner), {})), ""))
        if (
            log is None
            or writer.id not in log.holders
            or log.is_damaged
            or log.key != writer.log_key
            or log.streams >= STREAMS_MAX
            or now_ms >= log.create_ms + OPEN_MS
        ):
            key = "log-" + hashlib.sha256(f"{stream} {writer.id}".encode()).hexdigest()[:24]
            # An empty log has no answered steps, so its first replica is in sync from the start.
            holders = writer.id, *first_replica(key, writer, nodes)
            log = LogRow(
                id=key,
                owner=owner,
                writer=writer.id,
                key=writer.log_key,
                create_ms=now_ms,
                epoch=now_ms,
                holders=holders,
            )
        self.put(replace(log, streams=log.streams + 1, is_complete=False))
        return log.id

    def remove_stream(self, log_id: str, position: int, now_ms: int, *, has_data: bool) -> None:
        """Record that no history needs a stream. A log goes with its last stream."""
        if (log := self.find(log_id)) is None:
            return
        removed = with_bit(log.removed, position)
        if position in self._pinned.get(log_id, ()):
            self.put(replace(log, removed=removed))
        elif count_bits(removed) == log.streams and not self.is_pinned(log):
            self.release(log.id, now_ms)
        else:
            garbage_ms = log.garbage_ms or (now_ms if has_data else 0)
            self.put(replace(log, removed=removed, garbage_ms=garbage_ms))

    def _count_step(self, step: SavedRow, sign: int) -> None:
        """Keep the stream of a step for as long as its snapshot, even without its history."""
        position = stream_position(step.stream)
        pinned = self._pinned.setdefault(step.log_id, Counter())
        pinned[position] += sign
        if pinned[position]:
            return
        del pinned[position]
        if not pinned:
            del self._pinned[step.log_id]
        if (log := self.find(step.log_id)) is not None and has_bit(log.removed, position):
            self.remove_stream(step.log_id, position, self._now_ms(), has_data=True)

    def is_pinned(self, log: LogRow) -> bool:
        """Return whether the snapshot of a step needs a log."""
        return log.is_in_use and (log.origin or log.id) in self._pinned

    def garbage_of(self, log: LogRow) -> bytes:
        """Return a bitmap with the streams of a log that neither a history nor a snapshot needs."""
        return without_bits(log.removed, self._pinned.get(log.origin or log.id, ()))

    def keep_unpinned_image(self, log_id: str, digest: str) -> None:
        """Keep a pulled image for as long as a log, if it is no object yet."""
        if digest and (log := self.find(log_id)) is not None and log.id in self.busy:
            images = tuple(
                replace(it, is_kept=True) if it.digest == digest and not it.pin else it
                for it in log.images
            )
            if images != log.images:
                self.put(replace(log, images=images))

    def drop_images(self, log_id: str) -> None:
        """Forget the pulled images of a log whose histories are all archived or removed."""
        if (log := self.find(log_id)) is not None and log.images:
            self.put(replace(log, images=tuple(it for it in log.images if it.is_kept)))

    def retire(self, log_id: str, now_ms: int) -> None:
        """Keep a log that was replaced only until `ExpireArchive` releases it."""
        log = self.rows[log_id]
        self.put(replace(log, phase=Phase.RETIRED, origin="", images=(), expire_ms=now_ms))

    def release(self, log_id: str, now_ms: int) -> None:
        """Mark all replicas of a log that no history needs as stale."""
        log = self.rows[log_id]
        stale = (*log.places, *log.stale)
        epoch = max(log.epoch + 1, now_ms)
        log = LogRow(
            id=log.id,
            owner=log.owner,
            writer=log.writer,
            key=log.key,
            create_ms=log.create_ms,
            epoch=epoch,
            holders=(),
            joining=(),
            stale=stale,
        )
        self.put(replace(log, phase=Phase.RETIRED))

    def change(self, command: ChangeLog, now_ms: int) -> None:
        """Apply a `ChangeLog`."""
        log = self.rows.get(command.log_id)
        if log is None or log.epoch != command.epoch:
            return
        if command.is_complete and log.streams != command.streams:
            return
        changed = replace(log, **{it: getattr(command, it) for it in command.__struct_fields__[3:]})
        if set(changed.places) != set(log.places) or changed.optional != log.optional:
            changed = replace(changed, epoch=max(log.epoch + 1, now_ms))
        self.put(changed)
        if not (changed.holders or changed.stale):
            self.busy.discard(log.id)
            del self.rows[log.id]

    def put(self, log: LogRow) -> None:
        """Add or replace a log."""
        old = self.rows.get(log.id)
        self.rows[log.id] = log
        self._index_phase(old, log)
        if log.images is not (old.images if old else ()):
            before = (it.pin for it in old.images) if old else ()
            self._catalogue.keep_for_history(log.owner, (it.pin for it in log.images), before)
        if old is not None:
            if old.is_complete and old.counts_for_quota:
                self.complete_bytes[log.owner] -= old.size_bytes
            for place in old.holders:
                self._by_place[place].remove(log.id)
                if not self._by_place[place]:
                    del self._by_place[place]
        if log.is_complete and log.counts_for_quota:
            self.complete_bytes[log.owner] += log.size_bytes
        for place in log.holders:
            self._by_place.setdefault(place, set()).add(log.id)
        (self.lagging.add if log.problem else self.lagging.discard)(log.id)
        if log.is_complete and not (log.joining or log.stale) and all(it.pin for it in log.images):
            self.busy.discard(log.id)
        else:
            self.busy.add(log.id)

    def _index_phase(self, old: LogRow | None, log: LogRow) -> None:
        if log.phase is Phase.OPEN:
            self._by_writer.setdefault((log.writer, log.owner), {})[log.id] = None
        elif old is not None and old.phase is Phase.OPEN:
            del self._by_writer[log.writer, log.owner][log.id]
            if not self._by_writer[log.writer, log.owner]:
                del self._by_writer[log.writer, log.owner]
        if log.origin:
            self._copies[log.origin] = log.id
        elif old is not None and self._copies.get(old.origin) == log.id:
            del self._copies[old.origin]


def first_replica(log_id: str, writer: NodeRow, nodes: Iterable[NodeRow]) -> list[str]:
    """Return the place to which a new log is sent, if there is one."""
    if store := object_store_of(writer):
        return [STORE + store]
    others = (it for it in nodes if it.state is NodeState.READY and not it.cordoned)
    far = farthest((it for it in others if it.id != writer.id), [writer])
    ranked = sorted((rank_for(log_id, it), it.id) for it in far)
    return [node_id for _, node_id in ranked[:1]]
