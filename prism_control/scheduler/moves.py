"""Decides which volumes and stopped sandboxes move, and to which nodes."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple, TypeAlias

from cachetools import FIFOCache

from prism_contract.backoff import backoff_delay
from prism_control.scheduler.views import NodeView, Shape, queue_entry, shape_of, shape_of_stopped
from prism_control.state.histories import DetachSandboxes
from prism_control.state.machine import Machine
from prism_control.state.model import (
    IDLE_TIMEOUT,
    PREEMPTING,
    SandboxRow,
    SandboxState,
    gang_of,
    keeps_files_in_drain,
)
from prism_control.state.move_handlers import Bundle, anti_affinity_gangs, bundles
from prism_control.state.moves import MoveRow, is_at_rest, waits_after_drain
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow, NodeState, offers
from prism_control.state.only_copies import is_build_cache, of_project
from prism_control.state.specs import plain_name
from prism_control.state.volumes import VolumeRow
from prism_daemon_base.capabilities import Capability

#: Concurrent moves in the whole cluster.
MOVES_MAX: Final = 16
#: Concurrent moves from or to one node. Moves share its disk with sandboxes.
_NODE_MOVES_MAX: Final = 2
#: Maximum number of sandboxes in one move. Their specs must fit into one message.
_SANDBOXES_MAX: Final = 256
#: Backoff before a move to the same node is retried. It doubles with each failure.
_RETRY_MIN_MS: Final = 1000
#: The backoff stops growing here, so that a repaired node is tried again.
_RETRY_MAX_MS: Final = 600_000
#: After this many failures on every target, the data is reported as unable to move
#: (`MoveProgress.staying`). The retries continue.
_ATTEMPTS: Final = 3
#: For each bundle that cannot move, its node is skipped for this time. Examining a bundle takes a
#: fraction of that, so thousands of bundles do not keep the leader busy.
_SKIP_MS_PER_BUNDLE: Final = 1
#: Maximum number of saved sandboxes that one pass tries to place. Each try may examine all nodes.
_WAITING_MAX: Final = 64
#: Failed moves that are remembered for their backoff. The oldest is forgotten first.
_FAILURES_MAX: Final = 10_000
#: Items that one message lists. It only counts the others.
_NAMED_MAX: Final = 5

#: After an idle stop, a restorable sandbox keeps its disk for this time, so that it wakes sooner.
_DISK_KEPT_MS: Final = 3_600_000
#: It does not keep it while more than this share of its node's disk is allocated.
_DISK_SHARE_MAX: Final = 0.75
#: How often a node that stays is searched for such disks.
_DISK_CHECK_MS: Final = 60_000
#: The same for a node that is to be empty.
_SOURCE_CHECK_MS: Final = 1000
#: Maximum sandboxes in one `DetachSandboxes`, because a log entry is applied without interruption.
_DETACHED_MAX: Final = 500

#: The `sandbox_ids` and the `volumes` of a move.
_MoveKey: TypeAlias = tuple[tuple[str, ...], tuple[str, ...]]


class MoveProgress(NamedTuple):
    """The progress of moving the volumes and the stopped sandboxes off a node.

    Attributes:
        moving: The number of volumes and sandboxes that are being moved, or will be.
        staying: The volumes and sandboxes that cannot move, each with the reason.
    """

    moving: int = 0
    staying: tuple[str, ...] = ()


class _Failure(NamedTuple):
    attempts: int = 0
    retry_ms: int = 0
    message: str = ""


class _Cluster:
    """The source and target nodes of one planning pass."""

    def __init__(self, machine: Machine, short_of_space: Collection[str]) -> None:
        self.machine = machine
        #: The nodes to empty. Emptying a node is optional if it is also in `idle`.
        self.sources: dict[str, NodeRow] = {}
        #: The idle timeout of each idle node, by node id. The node's group sets it.
        self.idle: dict[str, int] = {}
        self._grouped: set[str] = set()
        self._targets: list[NodeRow] = []
        self._views: list[NodeView] | None = None
        self._volumes: dict[str, list[VolumeRow]] | None = None
        self._suitable: dict[tuple[frozenset[Shape], bool], list[NodeView]] = {}
        groups = {group.name: group for group in machine.node_groups()}
        wanted = Counter(it.group for it in machine.instances() if it.state is InstanceState.WANTED)
        for node in machine.nodes():
            instance = machine.instance(node.name)
            if instance is not None:
                self._grouped.add(node.id)
            if node.drain_ms or (instance and instance.state is not InstanceState.WANTED):
                self.sources[node.id] = node
                continue
            if node.state is NodeState.READY and not (node.cordoned or node.id in short_of_space):
                self._targets.append(node)
            if instance is not None and not machine.allocated(node.id).slots:
                group = groups[instance.group]
                if wanted[group.name] > group.nodes_min:
                    self.sources[node.id] = node
                    self.idle[node.id] = group.idle_ms

    def bundles(self, node: NodeRow) -> Iterator[Bundle]:
        """Yield the bundles of a node that have data which must be kept."""
        if self._volumes is None:
            self._volumes = {}
            for row in self.machine.volumes():
                self._volumes.setdefault(row.node_id, []).append(row)
        for each in bundles(self.machine.sandboxes_on(node.id), self._volumes.get(node.id, ())):
            if _describe(each):
                yield each

    def targets(
        self, bundle: Bundle, source: NodeRow, *, will_run_on_target: bool = False
    ) -> tuple[list[NodeView], str | None]:
        """Return the nodes that can take a bundle, the best first; or why there is none.

        With `will_run_on_target`, the target may belong to a node group, even if the source node is
        idle.
        """
        if reason := bundle.why_pinned(self.machine.command_version):
            return [], reason
        if not offers(source, Capability.VOLUMES):
            return [], "prism-agent does not run as root there"
        if len(bundle.sandboxes) > _SANDBOXES_MAX:
            return [], f"at most {_SANDBOXES_MAX} sandboxes can move together"
        is_idle = source.id in self.idle and not will_run_on_target
        stopped = list(filter(keeps_files_in_drain, bundle.sandboxes))
        # The image comes from the source node, and a sandbox keeps its runtime.
        needed = set(map(shape_of_stopped, stopped))
        last_used = {shape_of(row.last_use) for row in bundle.volumes if row.last_use is not None}
        views = self._suitable_nodes(needed | last_used, is_idle)
        if not views and not is_idle:
            # A node that can only store the volumes is better than losing them.
            views = self._suitable_nodes(needed, is_idle)
        if not views:
            return [], self._explain_no_target(needed | last_used if is_idle else needed, is_idle)
        apart = anti_affinity_gangs(stopped)
        views = [
            view
            for view in views
            if max(view.disk_free, 0) >= sum(row.spec.disk_bytes for row in stopped)
            and not (apart and apart & anti_affinity_gangs(self.machine.sandboxes_on(view.row.id)))
        ]
        if waiting := [shape_of_stopped(row) for row in stopped if _is_queued(row)]:
            views.sort(key=lambda view: not all(map(view.fits, waiting)))
        return views, None if views else "no suitable node has room for it"

    def needs_no_move(self, row: SandboxRow, source: NodeRow) -> bool:
        """Return whether a stopped sandbox leaves a source without its disk.

        If its owner has stopped it, the disk moves if it can: only a node can serve its files.
        """
        if not self.machine.histories.replaces_disk(row):
            return False
        return row.reason == IDLE_TIMEOUT or not self.targets(Bundle((row,), ()), source)[0]

    def blocking_sandbox(self, bundle: Bundle, node: NodeRow) -> str | None:
        """Return the name of a sandbox that keeps a bundle from moving now, if there is one."""
        version = self.machine.command_version
        return next((it.name for it in bundle.sandboxes if not is_at_rest(it, node, version)), None)

    def reserve_capacity(self, move: MoveRow) -> None:
        """Keep room on the target of a move for the sandboxes that will start there."""
        rows = map(self.machine.sandbox_by_id, move.sandbox_ids)
        if waiting := [row for row in rows if row is not None and _is_queued(row)]:
            for view in self._candidates(is_idle=False):
                for row in waiting if view.row.id == move.target_id else ():
                    view.allocate(shape_of_stopped(row).needs, 1)

    def can_start_on_own_node(self, row: SandboxRow) -> bool:
        """Return whether a sandbox that waits is about to get a place on its own node."""
        shape = shape_of_stopped(row)._replace(disk_bytes=0)
        own_nodes = (view for view in self._candidates(is_idle=False) if view.row.id == row.node_id)
        return row.reason == PREEMPTING or any(
            it.fits(shape) and it.matches(shape) for it in own_nodes
        )

    def _candidates(self, is_idle: bool) -> list[NodeView]:
        """Return the nodes that accept data.

        Data of idle nodes only moves to nodes outside groups.
        """
        if self._views is None:
            self._views = [NodeView(it, self.machine.allocated(it.id), "") for it in self._targets]
            self._views.sort(key=lambda view: (view.row.id in self._grouped, -view.disk_free))
        return [view for view in self._views if not (is_idle and view.row.id in self._grouped)]

    def _suitable_nodes(self, shapes: set[Shape], is_idle: bool) -> list[NodeView]:
        key = frozenset(shape._replace(volumes=(), gang=None) for shape in shapes), is_idle
        if key not in self._suitable:
            self._suitable[key] = [
                view
                for view in self._candidates(is_idle)
                if offers(view.row, Capability.VOLUMES) and all(map(view.could_run, key[0]))
            ]
        return self._suitable[key]

    def _explain_no_target(self, shapes: set[Shape], is_idle: bool) -> str:
        which = "node outside the node groups" if is_idle else "other node"
        for view in self._candidates(is_idle):
            reasons = (view.refusal(shape) for shape in shapes if not view.could_run(shape))
            reason = min(filter(None, reasons), default="does not run prism-agent as root")
            return f"no {which} is suitable: {view.row.name} {reason}"
        return f"no {which} takes sandboxes now"


class MovePlanner:
    """Chooses the moves. It remembers failures, and since when nodes are idle.

    Nodes are emptied if they are drained, leave their node group, or are idle nodes of a group.
    A queued sandbox that is saved, or that a drain has stopped, moves to a node with free capacity.
    A stopped restorable sandbox can also leave without its disk; see `detachments`.
    """

    def __init__(self) -> None:
        self._idle_since_ms: dict[str, int] = {}
        #: By the id of a node from which nothing could move: when it is examined again.
        self._skip_until_ms: dict[str, int] = {}
        #: By node id, and whether the node is to be empty: when `detachments` examines it again.
        self._next_detach_ms: dict[tuple[str, bool], int] = {}
        self._short_of_space: Collection[str] = ()
        #: By the data to move and the id of the target node.
        self._failures: FIFOCache[tuple[_MoveKey, str], _Failure] = FIFOCache(_FAILURES_MAX)

    def plan(
        self,
        machine: Machine,
        now_ms: int,
        short_of_space: Collection[str],
        running: Collection[MoveRow],
        new_id: Callable[[], str],
    ) -> list[MoveRow]:
        """Return the moves to begin now.

        Args:
            machine: The replicated state.
            now_ms: Monotonic time.
            short_of_space: Ids of the nodes that have reported a shortage.
            running: The moves from earlier calls that are still in progress.
            new_id: Returns the id for a move.
        """
        cluster = _Cluster(machine, short_of_space)
        moves = list(running)
        since_ms = {key: self._idle_since_ms.get(key, now_ms) for key in cluster.idle}
        self._idle_since_ms = since_ms
        self._short_of_space = short_of_space
        busy = Counter(key for move in moves for key in (move.source_id, move.target_id))
        under_way = {(move.sandbox_ids, move.volumes) for move in moves}
        self._skip_until_ms = {key: end for key, end in self._skip_until_ms.items() if end > now_ms}

        def is_full(source: NodeRow) -> bool:
            return len(moves) >= MOVES_MAX or busy[source.id] >= _NODE_MOVES_MAX

        for move in moves:
            cluster.reserve_capacity(move)
        for move in self._moves_for_waiting(cluster, under_way, now_ms, busy, new_id):
            if len(moves) >= MOVES_MAX:
                break
            moves.append(move)
            under_way.add((move.sandbox_ids, move.volumes))
            busy.update((move.source_id, move.target_id))
            cluster.reserve_capacity(move)
        # Empty idle nodes last: a delay there costs money, but loses no data.
        for source in sorted(cluster.sources.values(), key=lambda node: node.id in cluster.idle):
            if self._is_early(cluster, source, now_ms) or source.state is not NodeState.READY:
                continue
            if source.id in self._skip_until_ms or is_full(source):
                continue
            source_bundles = list(cluster.bundles(source))
            for bundle in source_bundles:
                if is_full(source):
                    break
                if bundle.names in under_way or cluster.blocking_sandbox(bundle, source):
                    continue
                if any(cluster.needs_no_move(row, source) for row in bundle.sandboxes):
                    continue
                target_id = self._choose(bundle, cluster.targets(bundle, source)[0], now_ms)
                # If the best node is busy, the move waits: from a worse node, the data may have to
                # move again.
                if target_id and busy[target_id] < _NODE_MOVES_MAX:
                    moves.append(MoveRow(new_id(), source.id, target_id, *bundle.names))
                    cluster.reserve_capacity(moves[-1])
                    busy.update((source.id, target_id))
            if not busy[source.id]:
                self._skip_until_ms[source.id] = now_ms + _SKIP_MS_PER_BUNDLE * len(source_bundles)
        return moves[len(running) :]

    def _is_early(self, cluster: _Cluster, source: NodeRow, now_ms: int) -> bool:
        """Return whether a source is a node of a group, and has not been idle for long enough."""
        return now_ms - self._idle_since_ms.get(source.id, now_ms) < cluster.idle.get(source.id, 0)

    def detachments(self, machine: Machine, now_ms: int, wall_ms: int) -> list[DetachSandboxes]:
        """Return the stopped sandboxes that give up their disks now. Call this after `plan`.

        Args:
            machine: The replicated state.
            now_ms: Monotonic time.
            wall_ms: The time of the cluster's clock.
        """
        cluster = _Cluster(machine, self._short_of_space)
        self._next_detach_ms = {key: it for key, it in self._next_detach_ms.items() if it > now_ms}
        commands = []
        for node in machine.nodes():
            is_source = node.id in cluster.sources and not self._is_early(cluster, node, now_ms)
            if (key := (node.id, is_source)) in self._next_detach_ms:
                continue
            rows = machine.sandboxes_on(node.id)
            if is_source:
                due = (row for row in rows if cluster.needs_no_move(row, node))
            else:
                is_short = node.id in self._short_of_space or _is_mostly_allocated(machine, node)
                before_ms = wall_ms if is_short else wall_ms - _DISK_KEPT_MS
                idle = (it for it in rows if it.reason == IDLE_TIMEOUT and it.end_ms <= before_ms)
                due = (row for row in idle if machine.histories.replaces_disk(row))
            sandbox_ids = tuple(row.id for row in itertools.islice(due, _DETACHED_MAX))
            if sandbox_ids:
                commands.append(DetachSandboxes(node.id, sandbox_ids))
            if len(sandbox_ids) < _DETACHED_MAX:
                pause_ms = _SOURCE_CHECK_MS if is_source else _DISK_CHECK_MS
                self._next_detach_ms[key] = now_ms + pause_ms + _SKIP_MS_PER_BUNDLE * len(rows)
        return commands

    def _moves_for_waiting(
        self,
        cluster: _Cluster,
        under_way: Collection[_MoveKey],
        now_ms: int,
        busy: Counter[str],
        new_id: Callable[[], str],
    ) -> Iterator[MoveRow]:
        """Yield moves of queued sandboxes to nodes with free capacity."""
        queued = filter(_can_move_to_free_node, cluster.machine.in_state(SandboxState.QUEUED))
        for row in heapq.nsmallest(_WAITING_MAX, queued, key=queue_entry):
            bundle = Bundle((row,), ())
            source = cluster.machine.find_node(row.node_id)
            is_busy = bundle.names in under_way or busy[source.id] >= _NODE_MOVES_MAX
            if is_busy or source.state is not NodeState.READY:
                continue
            if cluster.can_start_on_own_node(row):
                continue
            shape = shape_of_stopped(row)
            views = [
                view
                for view in cluster.targets(bundle, source, will_run_on_target=True)[0]
                if view.row.id != source.id
                and view.fits(shape)
                and busy[view.row.id] < _NODE_MOVES_MAX
            ]
            if target_id := self._choose(bundle, views, now_ms):
                yield MoveRow(new_id(), source.id, target_id, *bundle.names)

    def _choose(self, bundle: Bundle, views: list[NodeView], now_ms: int) -> str:
        """Return the id of the best node that has failed least often; empty if none is due."""
        failures = {view.row.id: self._failure(bundle, view) for view in views}
        due = (key for key, failure in failures.items() if failure.retry_ms <= now_ms)
        return min(due, key=lambda key: failures[key].attempts, default="")

    def _failure(self, bundle: Bundle, target: NodeView) -> _Failure:
        return self._failures.get((bundle.names, target.row.id), _Failure())

    def finish(self, move: MoveRow, now_ms: int, problem: str | None) -> None:
        """Record that a move has ended. `problem` says why it failed, and is None otherwise."""
        key = (move.sandbox_ids, move.volumes), move.target_id
        count = self._failures.pop(key, _Failure()).attempts
        if problem:
            pause_ms = backoff_delay(count, _RETRY_MIN_MS, _RETRY_MAX_MS)
            self._failures[key] = _Failure(count + 1, now_ms + pause_ms, problem)

    def progress(self, machine: Machine, node_ids: Collection[str]) -> dict[str, MoveProgress]:
        """Return the progress of emptying each of these nodes, by node id."""
        cluster = _Cluster(machine, self._short_of_space)
        by_node = dict.fromkeys(node_ids, MoveProgress())
        for node in (cluster.sources[key] for key in node_ids if key in cluster.sources):
            moving = 0
            staying = []
            for bundle in cluster.bundles(node):
                descriptions = _describe(bundle)
                if reason := self._reason_to_stay(cluster, bundle, node):
                    staying.append(f"{', '.join(_shorten(descriptions))}: {reason}")
                else:
                    moving += len(descriptions)
            by_node[node.id] = MoveProgress(moving, _shorten(staying))
        return by_node

    def _reason_to_stay(self, cluster: _Cluster, bundle: Bundle, node: NodeRow) -> str | None:
        if node.state is NodeState.LOST:
            return "its node is lost"
        if any(cluster.needs_no_move(row, node) for row in bundle.sandboxes):
            return None
        views, reason = cluster.targets(bundle, node)
        if reason:
            return reason
        # A drain stops all other sandboxes by itself.
        if not node.drain_ms and (name := cluster.blocking_sandbox(bundle, node)):
            return f"sandbox {name} must be stopped or deleted first"
        best = min((self._failure(bundle, view) for view in views), key=lambda each: each.attempts)
        return f"{best.message}; it is tried again" if best.attempts >= _ATTEMPTS else None


def _is_mostly_allocated(machine: Machine, node: NodeRow) -> bool:
    """Return whether the disks on a node leave little room for new sandboxes."""
    return machine.allocated(node.id).disk_bytes > _DISK_SHARE_MAX * node.capacity.disk_bytes


def _is_queued(row: SandboxRow) -> bool:
    return row.state is SandboxState.QUEUED


def _can_move_to_free_node(row: SandboxRow) -> bool:
    is_tied = row.spec.volumes or row.spec.private or (row.displaced_by and gang_of(row))
    return (row.saved is not None or waits_after_drain(row)) and not is_tied


def _describe(bundle: Bundle) -> list[str]:
    """Return a label for each sandbox and volume that must be kept, such as "volume my-db"."""
    sandboxes = [
        f"sandbox {row.name}{of_project(row.project)}"
        for row in filter(keeps_files_in_drain, bundle.sandboxes)
    ]
    return sandboxes + [
        f"volume {plain_name(row.name)}{of_project(row.name.rpartition('/')[0])}"
        for row in bundle.volumes
        if not row.directory and not is_build_cache(row)
    ]


def _shorten(items: list[str]) -> tuple[str, ...]:
    more = len(items) - _NAMED_MAX
    return (*items[:_NAMED_MAX], f"{more} more") if more > 0 else tuple(items)
