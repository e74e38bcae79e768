"""Decides which replicas to make: on nodes, and in the object store."""

from __future__ import annotations

import zlib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from functools import cached_property
from itertools import chain, islice
from typing import Final, NamedTuple

from prism_contract.backoff import backoff_delay
from prism_contract.downloads import owned_downloads, parse_version
from prism_contract.limits import INVENTORY_OBJECTS_MAX
from prism_control.state.catalogue import Catalogue
from prism_control.state.failure_domains import (
    Domain,
    Footprint,
    farthest,
    sample_domains,
    widening,
)
from prism_control.state.machine import Machine
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import (
    PULLS_IMAGES_LABEL,
    SNAPSHOTS_LABEL,
    NodeRow,
    NodeState,
    object_store_of,
)
from prism_control.state.objects import Kind, SavedRow

#: Concurrent copies to nodes. They share the disks with sandboxes. One owner may use half of them,
#: so that its large snapshots do not delay other owners.
COPIES_MAX: Final = 8
#: Concurrent uploads to the object store. One owner may use half of these, too.
UPLOADS_MAX: Final = 16
#: Maximum concurrent copies on one node; the same limit applies to its uploads.
_NODE_TASKS_MAX: Final = 2
#: Maximum number of earlier copies in which an upload looks for its chunks. The node reads the
#: indexes of each.
_BASES_MAX: Final = 3
#: Maximum rows in each phase of a pass (new objects, the scan, and planning). In a small cluster,
#: a pass takes a few milliseconds.
_ROWS_PER_PASS: Final = 500
#: Backoff before a copy to the same node is retried. It doubles with each failure.
_RETRY_MIN_MS: Final = 2000
#: The backoff stops growing here, so that a repaired node is tried again.
_RETRY_MAX_MS: Final = 600_000
#: No create waits for a node whose backoff has grown to this, after three failures.
_FAILING_MS: Final = 4 * _RETRY_MIN_MS
#: A node has this time to report a copy that it has made.
_REPORT_TIMEOUT_MS: Final = 15_000
#: So many old objects at a time wait for a replica that is only farther away. A new zone concerns
#: all objects, and they must not delay those that have a single replica.
_WIDENED_MAX: Final = 8
#: After this time, a missing replica no longer waits for the farthest nodes while they are busy.
#: Otherwise a zone with one slow node would stop all replication.
_FAR_WAIT_MS: Final = 10_000
#: Each choice of a node compares all nodes. A pass ends after so many, which take about 30 ms.
_NODES_PER_PASS: Final = 20_000


class _Gap(NamedTuple):
    """A missing replica: in the object store, or on a node."""

    reference: str
    in_store: bool


class ReplicaTask(NamedTuple):
    """An order for a node to fetch a replica; or, with `store`, to upload its replica there."""

    row: SavedRow
    node_id: str
    store: str = ""

    @property
    def gap(self) -> _Gap:
        """The missing replica that this task creates."""
        return _Gap(self.row.reference, bool(self.store))


class NodeRoles:
    """The nodes, grouped by their role in one replication pass."""

    def __init__(self, machine: Machine, short_of_space: Collection[str]) -> None:
        self._machine = machine
        #: Ids of the nodes whose copies count. A SUSPECT node is included, because it will probably
        #: answer again.
        self.staying: set[str] = set()
        #: Ids of the staying nodes that belong to a node group, and of those among them that have
        #: no sandboxes.
        self.grouped: set[str] = set()
        self.idle: set[str] = set()
        #: Ids of the nodes that can send replicas; the nodes that accept logs; those that accept
        #: objects; and those among them that run as root.
        self.sources: set[str] = set()
        self.receivers: list[NodeRow] = []
        self._targets: list[NodeRow] = []
        self._targets_with_root: list[NodeRow] = []
        #: By whether an object needs root: the results of `target_domains`.
        self._target_domains: dict[bool, Collection[Domain]] = {}
        #: The object stores that nodes have, and those that a node can read now.
        self.stores: set[str] = set()
        self.readable_stores: set[str] = set()
        for node in machine.nodes():
            if store := object_store_of(node):
                self.stores.add(store)
                if node.state is NodeState.READY:
                    self.readable_stores.add(store)
            instance = machine.instance(node.name)
            is_wanted = instance is None or instance.state is InstanceState.WANTED
            if node.state is not NodeState.LOST and is_wanted and not node.drain_ms:
                self.staying.add(node.id)
            if instance is not None:
                self.grouped.add(node.id)
                if not machine.allocated(node.id).slots:
                    self.idle.add(node.id)
            if node.state is NodeState.READY:
                takes = is_wanted and not node.cordoned and node.id not in short_of_space
                self._add_ready(node, takes=takes)

    def _add_ready(self, node: NodeRow, *, takes: bool) -> None:
        if takes:
            self.receivers.append(node)
        # A copy that the node could not report would not count.
        takes = takes and len(self._machine.catalogue.reported(node.id)) < INVENTORY_OBJECTS_MAX
        self.sources.add(node.id)
        if takes and node.label(PULLS_IMAGES_LABEL) is not None:
            self._targets.append(node)
            if node.label(SNAPSHOTS_LABEL) is not None:
                self._targets_with_root.append(node)

    def targets_for(self, row: SavedRow) -> list[NodeRow]:
        """Return the nodes that accept an object. Nodes without root cannot use all snapshots."""
        return self._targets_with_root if self._needs_root(row) else self._targets

    def _needs_root(self, row: SavedRow) -> bool:
        # If all targets have root, the answer changes nothing.
        if len(self._targets) == len(self._targets_with_root) or not row.is_snapshot:
            return False
        machine = self._machine
        # If the node that saved it was removed, its holders show whether it needs root.
        node_ids = [row.node_id] if machine.node(row.node_id) else machine.catalogue.holders(row)
        nodes = filter(None, map(machine.node, node_ids))
        return all(node.label(SNAPSHOTS_LABEL) == "" for node in nodes)

    def rows_of(self, places: Iterable[str]) -> list[NodeRow]:
        """Return the nodes among some places."""
        return [*filter(None, map(self._machine.node, places))]

    @cached_property
    def receiver_domains(self) -> Collection[Domain]:
        """A sample of the domains that accept logs."""
        return sample_domains(self.receivers)

    def target_domains(self, row: SavedRow) -> Collection[Domain]:
        """Return a sample of the domains that accept an object."""
        needs_root = self._needs_root(row)
        if needs_root not in self._target_domains:
            self._target_domains[needs_root] = sample_domains(self.targets_for(row))
        return self._target_domains[needs_root]


class ReplicaPlanner:
    """Chooses the replicas to make. Each new leader creates a new one.

    An object needs another replica on a node if it has fewer than `copies` replicas on staying
    nodes; the object store counts as one. It also needs one if only idle nodes of node groups have
    it, because these can stop when a node outside the groups has it; and if its replicas share
    a machine or a zone, and a node elsewhere accepts it. Each durable object is uploaded to the
    object store, after its parent. An object inherits `copies` and durability from the objects that
    need it.
    """

    def __init__(self) -> None:
        #: References that this round over the catalogue has not examined yet, the next one last.
        self._unexamined: list[str] = []
        #: References that are new, or for which a create waits, the next one first. They have their
        #: own queue, so that a steady flow of them cannot keep the round from its end.
        self._noticed: dict[str, None] = {}
        #: The gaps that count toward `_WIDENED_MAX`.
        self._widened: set[_Gap] = set()
        #: The gaps that have given up such a turn after several failures, the next one first. Each
        #: has its owner, and since when it is missed.
        self._postponed: dict[_Gap, tuple[str, int]] = {}
        #: For each owner: the possibly missing replicas, and since when. Owners take turns.
        self._missing_by_owner: dict[str, dict[_Gap, int]] = {}
        self._running: set[_Gap] = set()
        #: By `_Gap.in_store`: how many tasks run for each owner, and on each node.
        self._tasks_by_owner = defaultdict[bool, Counter[str]](Counter)
        self._tasks_by_node = defaultdict[bool, Counter[str]](Counter)
        #: A node that has made a replica and not reported it yet, and until when it may do so.
        self._unreported: dict[_Gap, tuple[str, int]] = {}
        #: By node id: the last backoff after a failure, and when it ends.
        self._backoffs: dict[_Gap, dict[str, tuple[int, int]]] = {}
        #: As in the last call of `plan`.
        self._short_of_space: Collection[str] = ()
        self._nodes: NodeRoles | None = None

    @property
    def wanting_count(self) -> int:
        """Number of replicas that were missing when their objects were last examined."""
        return sum(map(len, self._missing_by_owner.values())) + len(self._postponed)

    def wanting_since_ms(self, now_ms: int) -> int:
        """Return when the oldest of these replicas was first missed; `now_ms` if there is none."""
        active = (min(it.values()) for it in self._missing_by_owner.values())
        postponed = (since_ms for _, since_ms in self._postponed.values())
        return min(chain(active, postponed), default=now_ms)

    def expects_replica(self, machine: Machine, row: SavedRow) -> bool:
        """Return whether an object lacks a replica, and some place is left that can take it."""
        nodes = NodeRoles(machine, self._short_of_space)
        is_unreported = row.reference in machine.catalogue.awaited and row.node_id in nodes.sources
        for gap in (_Gap(row.reference, False), _Gap(row.reference, True)):
            if not _is_missing(machine, nodes, gap):
                continue
            pauses = self._backoffs.get(gap, {})
            candidates = (_writers if gap.in_store else _receivers)(machine, nodes, row)
            if any(pauses.get(it.id, (0, 0))[0] < _FAILING_MS for it in candidates):
                return True
            if is_unreported and not pauses:
                return True
        return False

    def expects_farther_replica(self, machine: Machine, row: SavedRow) -> bool:
        """Return whether an object gets a replica in another domain, and no attempt has failed."""
        # Each create asks, so this uses the nodes of the last pass.
        if self._nodes is None or not _is_crowded(machine, self._nodes, row):
            return False
        gap = _Gap(row.reference, False)
        failed = set(self._backoffs.get(gap, ())).difference(machine.catalogue.holders(row))
        if gap in self._unreported:
            failed.discard(self._unreported[gap][0])
        return not failed and bool(_receivers(machine, self._nodes, row))

    def notice(self, references: Collection[str]) -> None:
        """Examine new objects in the next pass, and not only when their turn comes."""
        self._noticed.update(dict.fromkeys(references))

    def plan(
        self, machine: Machine, now_ms: int, short_of_space: Collection[str]
    ) -> list[ReplicaTask]:
        """Return the tasks to begin now. Call `finish` for each of them.

        Args:
            machine: The replicated state.
            now_ms: Monotonic time.
            short_of_space: Ids of the nodes that have reported a shortage.
        """
        if not machine.catalogue.rows and not self._missing_by_owner and not self._postponed:
            self._unexamined.clear()
            self._noticed.clear()
            self._nodes = None
            return []
        self._short_of_space = short_of_space
        nodes = self._nodes = NodeRoles(machine, short_of_space)
        self._examine(machine, nodes, now_ms)
        tasks: list[ReplicaTask] = []
        compared = 0
        for _ in range(min(_ROWS_PER_PASS, self.wanting_count - len(self._postponed))):
            if compared >= _NODES_PER_PASS:
                break
            gap = self._next_gap(machine, nodes)
            if gap is None or not self._may_begin(machine, gap, now_ms):
                continue
            compared += 0 if gap.in_store else len(nodes.receivers)
            if (task := self._choose(machine, nodes, gap, now_ms)) is not None:
                self._running.add(gap)
                self._tasks_by_owner[gap.in_store][task.row.owner] += 1
                self._tasks_by_node[gap.in_store][task.node_id] += 1
                tasks.append(task)
        return tasks

    def finish(self, task: ReplicaTask, now_ms: int, *, succeeded: bool) -> None:
        """Record that a task has ended."""
        self._running.remove(task.gap)
        self._tasks_by_owner[task.gap.in_store] -= Counter((task.row.owner,))
        self._tasks_by_node[task.gap.in_store] -= Counter((task.node_id,))
        if task.gap not in self._missing_by_owner.get(task.row.owner, ()):
            return
        if succeeded and not task.store:
            self._unreported[task.gap] = task.node_id, now_ms + _REPORT_TIMEOUT_MS
        # Back off after a success too: if the node never reports its replica, another node gets the
        # next task.
        pauses = self._backoffs.setdefault(task.gap, {})
        last_ms, _ = pauses.get(task.node_id, (0, 0))
        pause_ms = backoff_delay(1, last_ms, _RETRY_MAX_MS) or _RETRY_MIN_MS
        pauses[task.node_id] = pause_ms, now_ms + pause_ms
        is_failing = not succeeded and sum(it for it, _ in pauses.values()) >= _FAILING_MS
        if is_failing and task.gap in self._widened and len(self._widened) >= _WIDENED_MAX:
            self._postpone(task.gap, task.row.owner)

    def _postpone(self, gap: _Gap, owner: str) -> None:
        """Let another object get a farther replica first. This one may be too large, or damaged."""
        self._widened.remove(gap)
        self._postponed[gap] = owner, self._missing_by_owner[owner].pop(gap)
        if not self._missing_by_owner[owner]:
            del self._missing_by_owner[owner]

    def _add_gap(self, gap: _Gap, owner: str, now_ms: int) -> None:
        _, since_ms = self._postponed.pop(gap, (owner, now_ms))
        self._missing_by_owner.setdefault(owner, {}).setdefault(gap, since_ms)

    def _examine(self, machine: Machine, nodes: NodeRoles, now_ms: int) -> None:
        """Examine the noticed objects, and continue the scan over all objects."""
        rows = machine.catalogue.rows
        if not self._unexamined:
            self._unexamined = list(rows)
        noticed = [*islice(self._noticed, _ROWS_PER_PASS)]
        references = dict.fromkeys((*self._unexamined[-_ROWS_PER_PASS:], *noticed))
        for row in filter(None, map(rows.get, references)):
            gap = _Gap(row.reference, False)
            if _needs_node_replica(machine, nodes, row) or self._admit_crowded(machine, nodes, gap):
                self._add_gap(gap, row.owner, now_ms)
            if nodes.stores and _is_missing(machine, nodes, gap := _Gap(row.reference, True)):
                self._add_gap(gap, row.owner, now_ms)
        for reference in noticed:
            del self._noticed[reference]
        del self._unexamined[-_ROWS_PER_PASS:]
        self._resume(machine, nodes, now_ms)

    def _resume(self, machine: Machine, nodes: NodeRoles, now_ms: int) -> None:
        """Give postponed gaps the turns that a whole scan has left, and forget the closed ones."""
        for gap, (owner, _) in [*islice(self._postponed.items(), _ROWS_PER_PASS)]:
            row = machine.catalogue.rows.get(gap.reference)
            if row is None or not _is_crowded(machine, nodes, row):
                del self._postponed[gap]
                self._backoffs.pop(gap, None)
            elif not self._unexamined and len(self._widened) < _WIDENED_MAX:
                self._widened.add(gap)
                self._add_gap(gap, owner, now_ms)
            else:
                break

    def _admit_crowded(self, machine: Machine, nodes: NodeRoles, gap: _Gap) -> bool:
        """Return whether an object with enough replicas gets a farther one now, and count it."""
        has_room = len(self._widened) < _WIDENED_MAX and gap not in self._postponed
        has_turn = has_room or gap.reference in self._noticed
        row = machine.catalogue.rows[gap.reference]
        if not has_turn or not _is_crowded(machine, nodes, row):
            return False
        self._widened.add(gap)
        return True

    def _next_gap(self, machine: Machine, nodes: NodeRoles) -> _Gap | None:
        """Return the replica whose turn it is; None if it is not missing any more."""
        owner = next(iter(self._missing_by_owner))
        gaps = self._missing_by_owner.pop(owner)
        gap = next(iter(gaps))
        since_ms = gaps.pop(gap)
        row = None if gap.in_store else machine.catalogue.rows.get(gap.reference)
        is_crowded = row is not None and _is_crowded(machine, nodes, row)
        if not is_crowded:
            self._widened.discard(gap)
        if is_missing := is_crowded or _is_missing(machine, nodes, gap):
            gaps[gap] = since_ms
        else:
            self._backoffs.pop(gap, None)
            self._unreported.pop(gap, None)
        if gaps:
            self._missing_by_owner[owner] = gaps
        return gap if is_missing else None

    def _may_begin(self, machine: Machine, gap: _Gap, now_ms: int) -> bool:
        row = machine.catalogue.rows[gap.reference]
        if gap in self._unreported:
            node_id, until_ms = self._unreported[gap]
            if node_id not in machine.catalogue.holders(row) and now_ms < until_ms:
                return False
            del self._unreported[gap]
        running = self._tasks_by_owner[gap.in_store]
        limit = UPLOADS_MAX if gap.in_store else COPIES_MAX
        has_room = running.total() < limit and running[row.owner] < limit // 2
        return has_room and gap not in self._running

    def _choose(
        self, machine: Machine, nodes: NodeRoles, gap: _Gap, now_ms: int
    ) -> ReplicaTask | None:
        """Return the task that fills a gap; None means that no node can do that now."""
        catalogue = machine.catalogue
        row = catalogue.rows[gap.reference]
        candidates = (_writers if gap.in_store else _receivers)(machine, nodes, row)
        if not candidates:
            return None
        pauses = self._backoffs.get(gap, {})
        busy = self._tasks_by_node[gap.in_store]
        previous = catalogue.rows.get(row.previous)
        # Nodes that have the previous object need only the changed chunks.
        have_previous = () if previous is None else catalogue.holders(previous)

        def rank(node: NodeRow) -> tuple[int, ...]:
            pause_ms = pauses.get(node.id, (0, 0))[0]
            if gap.in_store:
                return pause_ms, node.id != row.node_id
            free_bytes = node.capacity.disk_bytes - machine.allocated(node.id).disk_bytes
            return (
                pause_ms,
                free_bytes < row.size_bytes,
                node.id in nodes.grouped,
                node.id not in have_previous,
                busy[node.id],
                len(catalogue.reported(node.id)),
                -free_bytes,
            )

        suitable = [node for node in candidates if pauses.get(node.id, (0, 0))[1] <= now_ms]
        if not gap.in_store:
            since_ms = self._missing_by_owner.get(row.owner, {}).get(gap, now_ms)
            if now_ms >= since_ms + _FAR_WAIT_MS:
                suitable = [node for node in suitable if busy[node.id] < _NODE_TASKS_MAX]
            holders = nodes.staying.intersection(catalogue.holders(row))
            failed = nodes.rows_of(pauses.keys() - holders)
            suitable = farthest(suitable, nodes.rows_of(holders), failed)
        # If the best node is busy, the task waits: from a worse node, the replica may have to move
        # again.
        best = min(suitable, key=rank, default=None)
        if best is None or busy[best.id] >= _NODE_TASKS_MAX:
            return None
        return ReplicaTask(row, best.id, object_store_of(best) if gap.in_store else "")


def _receivers(machine: Machine, nodes: NodeRoles, row: SavedRow) -> list[NodeRow]:
    """Return the nodes that can get a replica now."""
    catalogue = machine.catalogue
    holders = set(catalogue.holders(row))
    sources = nodes.sources
    if catalogue.store_of(row) not in nodes.readable_stores and holders.isdisjoint(sources):
        if row.kind is not Kind.BASE:
            return []
        # The nodes of its snapshots have the data, but only as the cache of a registry.
        children = islice(catalogue.children(row), _ROWS_PER_PASS)
        cache_nodes = {each for child in children for each in catalogue.holders(child)}
        if catalogue.is_pinned(row):
            cache_nodes.add(row.node_id)
        return [machine.find_node(each) for each in sorted(cache_nodes & sources)]
    if _is_crowded(machine, nodes, row):
        return widening(nodes.targets_for(row), nodes.rows_of(holders & nodes.staying))
    only_leaves_group = len(holders & nodes.staying) >= _copies_of(catalogue, row)
    return [
        node
        for node in nodes.targets_for(row)
        if node.id not in holders and not (only_leaves_group and node.id in nodes.grouped)
    ]


def _writers(machine: Machine, nodes: NodeRoles, row: SavedRow) -> list[NodeRow]:
    """Return the nodes that can write an object to their object store now."""
    catalogue = machine.catalogue
    # Otherwise the store would count as a replica from which no sandbox can start.
    if row.parent and catalogue.store_of(catalogue.rows[row.parent]) not in nodes.stores:
        return []
    holders = (each for each in catalogue.holders(row) if each in nodes.sources)
    return list(filter(object_store_of, map(machine.find_node, holders)))


def count_moving(machine: Machine) -> Counter[str]:
    """Return by node id how many objects are being replicated so that the node can be removed."""
    nodes = NodeRoles(machine, ())
    catalogue = machine.catalogue
    leaving = nodes.sources - (nodes.staying - nodes.idle)
    moving = Counter(row.node_id for row in catalogue.unreported() if row.node_id in leaving)
    for node_id in leaving:
        for reference in catalogue.reported(node_id):
            row = catalogue.rows.get(reference)
            if row is None:
                continue
            holders = set(catalogue.holders(row))
            is_only = node_id in holders and not (holders & nodes.staying) - {node_id}
            is_only = is_only and catalogue.store_of(row) not in nodes.stores
            if is_only and _needs_node_replica(machine, nodes, row):
                # A replica on another node of a group does not allow the removal of an idle node.
                excluded = holders | nodes.grouped if node_id in nodes.staying else holders
                targets = nodes.targets_for(row)
                if any(node.id not in excluded for node in targets):
                    moving[node_id] += 1
    return moving


def replaced_versions(machine: Machine, recordings: Collection[list[SavedRow]]) -> list[SavedRow]:
    """Return the versions of recordings that later versions with enough replicas supersede."""
    if not recordings:
        return []
    nodes = NodeRoles(machine, ())
    catalogue = machine.catalogue
    ready = nodes.staying & {it.id for it in machine.nodes() if it.state is NodeState.READY}

    def is_stored(row: SavedRow) -> bool:
        return bool(catalogue.store_of(row))

    def copies(row: SavedRow, node_ids: set[str]) -> int:
        on_nodes = len(node_ids.intersection(catalogue.holders(row)))
        return on_nodes + 1 if is_stored(row) else on_nodes

    def is_as_durable(new: SavedRow, old: SavedRow) -> bool:
        # A node that is silent for a moment still has its replica of the old version.
        has_copies = copies(new, ready) >= max(1, min(copies(old, nodes.staying), new.copies))
        return has_copies and is_stored(new) >= is_stored(old)

    replaced: list[SavedRow] = []
    for versions in recordings:
        if old := [
            row
            for row in versions
            if any(row.reference in it.replaces and is_as_durable(it, row) for it in versions)
        ]:
            loading = _loading(machine, versions)
            replaced += (row for row in old if row.reference not in loading)
    return replaced


def _loading(machine: Machine, versions: list[SavedRow]) -> set[str]:
    """Return the references of the versions of a recording that sandboxes still load on demand."""
    catalogue = machine.catalogue
    recording = (versions[0].owner, parse_version(versions[0].name)[0])
    latest = {
        each: row.reference for row in versions for each in catalogue.reporters(row.reference)
    }

    def has_user(node_id: str) -> bool:
        used = map(owned_downloads, {row.spec.downloads for row in machine.sandboxes_on(node_id)})
        return any((each.owner, each.recording) == recording for each in used)

    return {
        reference
        for node_id, reference in latest.items()
        if catalogue.reported(node_id)[reference].is_partial and has_user(node_id)
    }


def _is_missing(machine: Machine, nodes: NodeRoles, gap: _Gap) -> bool:
    catalogue = machine.catalogue
    if (row := catalogue.rows.get(gap.reference)) is None:
        return False
    if not gap.in_store:
        return _needs_node_replica(machine, nodes, row)
    if row.kind is Kind.STEP or not nodes.stores or catalogue.store_of(row) in nodes.stores:
        return False
    users = chain((row,), catalogue.children(row))
    return any(catalogue.needs.is_durable(it) or catalogue.is_kept_for_history(it) for it in users)


def _copies_of(catalogue: Catalogue, row: SavedRow) -> int:
    copies = catalogue.needs.copies_of(row)
    return max(copies, 2) if catalogue.is_kept_for_history(row) else copies


def _gets_replicas(catalogue: Catalogue, row: SavedRow) -> bool:
    if row.kind is Kind.STEP:  # its log has replicas
        return False
    is_cache = row.origin or row.kind is Kind.BUILD_CACHE
    return not is_cache or catalogue.is_needed(row)


def _is_crowded(machine: Machine, nodes: NodeRoles, row: SavedRow) -> bool:
    """Return whether an object has enough replicas, but they fail together and need not."""
    catalogue = machine.catalogue
    if len(nodes.staying) < 2:
        return False
    if not _gets_replicas(catalogue, row) or catalogue.store_of(row) in nodes.stores:
        return False
    staying = nodes.staying.intersection(catalogue.holders(row))
    if not 1 < _copies_of(catalogue, row) <= len(staying):
        return False
    return Footprint(nodes.rows_of(staying)).is_widened_by(nodes.target_domains(row))


def _needs_node_replica(machine: Machine, nodes: NodeRoles, row: SavedRow) -> bool:
    catalogue = machine.catalogue
    if not _gets_replicas(catalogue, row):
        return False
    copies = _copies_of(catalogue, row)
    staying = nodes.staying.intersection(catalogue.holders(row))
    if catalogue.store_of(row) in nodes.stores:
        return len(staying) + 1 < copies
    has_fixed_node = not nodes.staying <= nodes.grouped
    return len(staying) < copies or (has_fixed_node and staying <= nodes.idle)


def fingerprints_of(texts: Iterable[str]) -> tuple[int, ...]:
    """Return `StoredCopy.fingerprints` for texts that related copies share, such as layer ids."""
    return tuple(sorted({zlib.crc32(each.encode()) for each in texts if each}))


def choose_bases(
    catalogue: Catalogue, upload: ReplicaTask, fingerprints: Iterable[int]
) -> list[str]:
    """Return the folders that probably have the most chunks of an upload.

    The folders belong to the same owner as the upload. So no project can notice, or depend on, the
    data of another project.
    """
    uncovered = set(fingerprints)
    bases = list[str]()
    related = [
        (row.create_ms, copy)
        for row in catalogue.of_owner(upload.row.owner)
        if (copy := catalogue.stored.copies.get(row.reference)) is not None
        if copy.folder.store == upload.store and not uncovered.isdisjoint(copy.fingerprints)
    ]
    while related and len(bases) < _BASES_MAX:
        _, best = max(
            related, key=lambda it: (len(uncovered.intersection(it[1].fingerprints)), it[0])
        )
        bases.append(best.folder.name)
        uncovered.difference_update(best.fingerprints)
        related = [each for each in related if not uncovered.isdisjoint(each[1].fingerprints)]
    return bases
