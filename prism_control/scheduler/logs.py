"""Decides where the replicas of logs are (docs/adr/0200).

A recovery trusts a replica only after the writer has reported two things for one epoch: its answers
wait for that replica, and the replica has all earlier steps. So a new replica first *joins*, and
then becomes a holder. Only then is the old one given up.

Answers stop waiting for a holder only after a commit has recorded that the holder is *behind*.

The writer cannot give up a silent replica by itself, because a recovery could then trust a replica
that lacks answered steps. The object store is never given up for a peer, because it alone has the
files that nodes have freed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from prism_control.scheduler.replicas import NodeRoles
from prism_control.state.failure_domains import Footprint, farthest, widening
from prism_control.state.logs import OPEN_MS, STORE, LogRow, Phase, rank_for
from prism_control.state.machine import Machine
from prism_control.state.model import keeps_files_in_drain
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow, NodeState, object_store_of

#: A log always gets a second replica, whatever `prismd --copies` is.
_COPIES_MIN: Final = 2
#: All replicas of a log are read again after this time, as chunks are.
_CHECK_INTERVAL_MS: Final = 24 * 3_600_000
#: The same for a damaged log, of which a good copy may have come back.
_DAMAGED_CHECK_INTERVAL_MS: Final = 300_000


class Progress(NamedTuple):
    """What the source of a log has reported for the log's present epoch and streams.

    Attributes:
        caught_up: The places that have all segments from before this epoch.
        complete_bytes: The size of the log if all places have all of it, and nothing more comes.
        is_awaited: Whether calls wait for the replicas.
    """

    caught_up: Collection[str] = ()
    complete_bytes: int | None = None
    is_awaited: bool = False


class LogPlanner:
    """Plans for one state. Create a new instance after each change of the nodes.

    Args:
        machine: The replicated state.
        copies: How many replicas a log should have without an object store.
        short_of_space: Ids of the nodes that have reported a shortage.
    """

    def __init__(
        self, machine: Machine, copies: int = _COPIES_MIN, short_of_space: Collection[str] = ()
    ) -> None:
        self._machine = machine
        self._copies = max(copies, _COPIES_MIN)
        self.roles = NodeRoles(machine, short_of_space)

    def source_of(self, log: LogRow) -> NodeRow | None:
        """Return the node that sends a log to its other replicas; None if no node can."""
        writer = self._machine.node(log.writer)
        is_needed = not log.is_complete and log.writer in log.holders
        if is_needed and writer is not None and writer.state is not NodeState.LOST:
            return writer
        ready = (it for it in log.in_sync.holders if it in self.roles.sources)
        return self._machine.node(next(ready, ""))

    def plan(
        self,
        log: LogRow,
        progress: Progress,
        failing: Collection[str],
        now_ms: int,
        *,
        may_copy: bool = True,
    ) -> LogRow:
        """Return a log with the next change of its replicas, if one is due.

        `failing` has the places to which the log could not be sent for some time. Without
        `may_copy`, no new replica joins.
        """
        log = replace(log, stale=tuple(filter(self._exists, log.stale)))
        if not log.holders:
            return log
        if self._machine.histories.is_written(log.id):
            progress = progress._replace(complete_bytes=None)
        log = _promote(log, progress)
        if progress.complete_bytes is not None:
            log = replace(
                log,
                is_complete=True,
                size_bytes=progress.complete_bytes,
                problem="",
                lag_since_ms=0,
            )
        log = _give_up(log, [it for it in log.joining if not self._stays(it, failing)])
        log = _give_up(log, self._surplus(log, failing, now_ms))
        away = [it for it in log.holders if it != log.writer and self._is_away(it, failing)]
        blocking = [it for it in away if it not in log.optional]
        if not (progress.is_awaited or log.behind):
            # Nobody waits, so the steps can stay on the writer until the store is back.
            failing = [it for it in failing if not it.startswith(STORE)]
        if may_copy and not log.joining and (place := self.next_place(log, failing)):
            log = replace(log, joining=(place,), stale=_without(log.stale, [place]))
            # Answers that can go on need not wait for the copy of the whole log.
            if self._is_written_now(log) and not blocking:
                log = replace(log, optional=(*log.optional, place))
        if blocking and progress.is_awaited and self._may_go_on_without(log, away):
            behind = (*_without(log.behind, blocking), *blocking)
            log = replace(log, optional=(*log.optional, *blocking), behind=behind)
        return log

    def _is_written_now(self, log: LogRow) -> bool:
        return log.writer in self.roles.sources and self._machine.histories.is_written(log.id)

    def _is_away(self, place: str, failing: Collection[str]) -> bool:
        if place in failing or place.startswith(STORE):
            return place in failing
        node = self._machine.node(place)
        return node is None or node.state is NodeState.LOST

    def _may_go_on_without(self, log: LogRow, away: Collection[str]) -> bool:
        """Return whether another holder has replaced some holders, or no second place is left."""
        if log.is_complete or log.writer not in self.roles.sources:
            return False
        if _without(log.in_sync.holders, [log.writer, *away]):
            return True
        # Soon a SUSPECT node answers again, or is lost.
        is_unclear = any(it.state is NodeState.SUSPECT for it in self._machine.nodes())
        return not (log.joining or is_unclear)

    def _exists(self, place: str) -> bool:
        return place.startswith(STORE) or self._machine.node(place) is not None

    def _stays(self, place: str, failing: Collection[str] = ()) -> bool:
        if place.startswith(STORE):
            return place.removeprefix(STORE) in self.roles.stores and place not in failing
        return place in self.roles.staying and place not in failing

    def _has_store(self, log: LogRow, failing: Collection[str]) -> bool:
        return self._stays(STORE + log.in_sync.store, failing)

    def _surplus(self, log: LogRow, failing: Collection[str], now_ms: int) -> list[str]:
        """Return the holders that safe successors have replaced."""
        roles = self.roles
        in_sync = log.in_sync
        safe = [it for it in in_sync.holders if it in roles.sources and self._stays(it, failing)]
        if self._has_store(log, failing):
            kept = [STORE + log.store, *(safe if log.is_damaged else ())]
        elif len(safe) >= (self._copies if log.is_complete else _COPIES_MIN):
            safe.sort(key=lambda it: it in roles.grouped if log.is_complete else it != log.writer)
            kept = self._far_apart(safe)
        elif log.writer in roles.sources and not log.is_complete and set(safe) - {log.writer}:
            kept = safe  # a drained writer can then complete the log
        else:
            return []
        if not log.is_complete or self.is_recent(log, now_ms):
            kept.append(log.writer)
        if self._stays(STORE + log.store):
            kept.append(STORE + log.store)  # only the store has the files that nodes have freed
        return [it for it in log.holders if it not in kept]

    def _far_apart(self, node_ids: list[str]) -> list[str]:
        """Choose the nodes that keep a log: the first one, and those farthest from it."""
        if len(node_ids) <= self._copies:
            return node_ids
        first, *others = self.roles.rows_of(node_ids)
        kept = [first]
        while len(kept) < self._copies:
            kept.append(farthest(others, kept)[0])
            others.remove(kept[-1])
        return [it.id for it in kept]

    def next_place(self, log: LogRow, failing: Collection[str] = ()) -> str:
        """Return the place for another replica; empty if none is needed, or none is possible."""
        if store := self._next_store(log, failing):
            return store
        if not (candidates := [*self._next_nodes(log, failing)]):
            return ""
        holders = self.roles.rows_of(self._staying(log, failing))
        far = farthest(candidates, holders, self.roles.rows_of(failing))
        return min(far, key=lambda it: rank_for(log.id, it)).id

    def has_next_place(self, log: LogRow, failing: Collection[str]) -> bool:
        """Return whether `next_place` finds a place. This does not compare all nodes."""
        return bool(self._next_store(log, failing)) or any(self._next_nodes(log, failing))

    def is_crowded(self, log: LogRow, failing: Collection[str]) -> bool:
        """Return whether a log has enough replicas, but they fail together and need not."""
        if log.is_damaged:  # its copy cannot end, and would keep other logs waiting
            return False
        staying = self._staying(log, failing)
        holders = self.roles.rows_of(staying)
        # An object store counts as another zone, even while it catches up.
        if not self._copies <= len(holders) == len(staying):
            return False
        return Footprint(holders).is_widened_by(self.roles.receiver_domains)

    def _staying(self, log: LogRow, failing: Collection[str]) -> set[str]:
        return {it for it in log.holders if self._stays(it, failing)}

    def _next_store(self, log: LogRow, failing: Collection[str]) -> str:
        source = self.source_of(log)
        if source is None or self._has_store(log, failing):
            return ""
        # A writer that returns must be able to send to each place.
        writer = self._machine.node(log.writer) if log.writer in log.holders else None
        store = object_store_of(source)
        is_new = STORE + store not in (*log.holders, *failing)
        if store and is_new and store == object_store_of(writer or source):
            return STORE + store
        return ""

    def _next_nodes(self, log: LogRow, failing: Collection[str]) -> Iterable[NodeRow]:
        if self.source_of(log) is None or self._has_store(log, failing):
            return ()
        roles = self.roles
        staying = self._staying(log, failing)
        others = (it for it in roles.receivers if it.id not in log.holders and it.id not in failing)
        if len(staying) < self._copies:
            return others
        if self.is_crowded(log, failing):
            return widening(others, roles.rows_of(staying))
        if log.is_complete and staying <= roles.idle:
            # These nodes can stop when a node outside the node groups has the log.
            return (it for it in others if it.id not in roles.grouped)
        return ()

    def is_recent(self, log: LogRow, now_ms: int) -> bool:
        """Return whether the writer of a log keeps its replica, because it may add to the log."""
        return log.is_draft or (log.phase is Phase.OPEN and now_ms < log.create_ms + OPEN_MS)

    def is_settled(self, log: LogRow) -> bool:
        """Return whether a log that is not busy needs no plan until one of its nodes changes."""
        if log.store:
            return len(log.holders) == 1
        return len(log.holders) == self._copies == sum(map(self._stays, log.holders))

    def is_single(self, log: LogRow) -> bool:
        """Return whether a log that nobody writes now would be lost with one more node."""
        log = log.in_sync
        nodes = filter(None, map(self._machine.node, log.holders))
        alive = {it.id for it in nodes if it.state is not NodeState.LOST}
        is_finished = log.is_complete or log.writer not in alive
        return log.is_in_use and is_finished and not log.store and len(alive) < _COPIES_MIN

    def awaits_copy(self, log: LogRow, failing: Collection[str]) -> bool:
        """Return whether a log is on fewer than two READY nodes, and that may soon change."""
        if log.in_sync.store or log.is_damaged:
            return False
        states = [it.state for it in filter(None, map(self._machine.node, log.in_sync.holders))]
        if states.count(NodeState.READY) >= _COPIES_MIN:
            return False
        # Soon a SUSPECT node answers again, or is lost.
        if NodeState.SUSPECT in states:
            return True
        return NodeState.READY in states and bool(log.joining or self.has_next_place(log, failing))

    def may_remove_stale(self, log: LogRow) -> bool:
        """Return whether stale replicas are not the last hope, because the holders can be read."""
        log = log.in_sync
        return bool(log.store) or self.roles.sources.issuperset(log.holders)

    def obstacle(self, log: LogRow) -> str | None:
        """Return why a log gets no second replica until an operator acts; or None."""
        nodes = {it: self._machine.node(it) for it in log.holders if it != log.writer}
        if log.store or log.joining or self.next_place(log):
            return None
        if any(node and node.state is not NodeState.LOST for node in nodes.values()):
            return None
        others = [it for it in self._machine.nodes() if it.id != log.writer]
        if not others:
            return "there is no other node, and no object store"
        states = ", ".join(f"{it.name} is {_condition(it)}" for it in others[:3])
        return f"no other node takes a replica ({states}), and there is no object store"

    def can_read_all(self, log: LogRow) -> bool:
        """Return whether the source of a log can read each replica that the cluster still has."""
        nodes = filter(self._machine.node, log.holders)
        if (source := self.source_of(log)) is None or not self.roles.sources.issuperset(nodes):
            return False
        return log.is_in_use and (not log.store or log.store == object_store_of(source))

    def can_check(self, log: LogRow) -> bool:
        """Return whether a log has several replicas, and its source can read all of them."""
        nodes = [it for it in log.holders if self._machine.node(it)]
        return (bool(log.store) or len(nodes) > 1) and self.can_read_all(log)

    def is_check_due(self, log: LogRow, now_ms: int) -> bool:
        """Return whether it is time for the routine check of a log."""
        if log.is_damaged:
            return now_ms > log.checked_ms + _DAMAGED_CHECK_INTERVAL_MS and self.can_check(log)
        last_ms = max(log.checked_ms, log.create_ms)
        return now_ms > last_ms + _CHECK_INTERVAL_MS and self.can_check(log)

    def unchecked_drains(self, log: LogRow) -> int:
        """Return new `checked_drains` if a drained holder may have the only good copy; else 0."""
        nodes = filter(None, map(self._machine.node, log.holders))
        drains = sum(map(self._drain_ms, nodes))
        return drains if drains != log.checked_drains and self.can_check(log) else 0

    def _drain_ms(self, node: NodeRow) -> int:
        """Return the time that identifies a node's drain, or else its scale-down; 0 for neither."""
        instance = self._machine.instance(node.name)
        if instance is not None and instance.state is InstanceState.LEAVING:
            return node.drain_ms or instance.change_ms
        return node.drain_ms

    def count_unchecked(self, node_id: str) -> int:
        """Count the logs of a drained node whose other replicas have not been read since."""
        return len([*filter(self.unchecked_drains, self._machine.histories.logs.held_by(node_id))])

    def count_moving(self, node_id: str) -> int:
        """Count the logs of a node that are on their way to a place that stays, or are checked."""
        histories = self._machine.histories
        # A stopped sandbox keeps its log open, and may be unable to move. Moves are counted apart.
        is_at_rest = all(map(keeps_files_in_drain, self._machine.sandboxes_on(node_id)))

        def will_complete(log: LogRow) -> bool:
            return not (log.is_complete or (is_at_rest and histories.is_written(log.id)))

        def is_moving(log: LogRow) -> bool:
            has_successor = any(map(self._stays, set(log.holders) - {node_id}))
            if has_successor and self.unchecked_drains(log):
                return True
            if log.is_damaged:  # its copy cannot end, so the node keeps an only copy
                return bool(self.unchecked_drains(log))
            if log.writer != node_id and self._stays(log.writer) and not log.is_complete:
                return False
            is_copied = bool(log.joining or self.next_place(log))
            return is_copied or (has_successor and will_complete(log))

        return len([*filter(is_moving, histories.logs.held_by(node_id))])


def _without(places: Iterable[str], others: Collection[str]) -> tuple[str, ...]:
    return tuple(it for it in places if it not in others)


def _promote(log: LogRow, progress: Progress) -> LogRow:
    """Of the places that have caught up, require the optional ones, and trust the required ones."""
    trusted = progress.caught_up
    if progress.complete_bytes is None:
        trusted = _without(trusted, log.optional)
    return replace(
        log,
        holders=(*log.holders, *(it for it in log.joining if it in trusted)),
        joining=_without(log.joining, trusted),
        behind=_without(log.behind, trusted),
        optional=_without(log.optional, progress.caught_up),
    )


def _give_up(log: LogRow, places: list[str]) -> LogRow:
    return replace(
        log,
        holders=_without(log.holders, places),
        joining=_without(log.joining, places),
        behind=_without(log.behind, places),
        optional=_without(log.optional, places),
        stale=(*log.stale, *places),
    )


def _condition(node: NodeRow) -> str:
    if node.state is not NodeState.READY:
        return node.state.name
    return "drained" if node.drain_ms else "cordoned" if node.cordoned else "not available"
