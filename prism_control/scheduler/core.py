"""The scheduler: chooses nodes for sandboxes from the events of the state machine.

It keeps its own view of the nodes in memory. A decision reserves capacity in this view until its
commit is observed or the decision is cancelled, so two passes never assign the same capacity twice.
The same events and random numbers give the same decisions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeAlias

from prism_common.image_names import SNAPSHOT
from prism_control.scheduler.explanations import Explainer
from prism_control.scheduler.groups import GroupNodes
from prism_control.scheduler.holds import Placed, hold, is_patient
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.placement import (
    Candidates,
    Strategy,
    Uniform,
    choose_best,
    choose_from_sample,
)
from prism_control.scheduler.preemption import CLAIM_MS_MAX, Claim, Claims, VictimFinder
from prism_control.scheduler.private_networks import PrivateNetworks, whole_shape
from prism_control.scheduler.shares import ProjectShares, Turns, in_turn
from prism_control.scheduler.views import (
    NodeView,
    QueueEntry,
    Reservation,
    Shape,
    queue_entry,
    shape_of,
    shape_of_waiting,
)
from prism_control.scheduler.volumes import VolumeNodes
from prism_control.state.commands import (
    AssignSandboxes,
    CreateSandbox,
    Placement,
    Preemption,
)
from prism_control.state.events import (
    Event,
    NodeChanged,
    NodeGroupsChanged,
    NodeRemoved,
    ProjectChanged,
    ProjectRemoved,
    SandboxChanged,
    VolumeChanged,
    VolumeRemoved,
)
from prism_control.state.machine import Machine
from prism_control.state.model import (
    GENERATION_FIRST,
    HOLDS_ALL_RESOURCES,
    NO_RESOURCES,
    NODE_LABEL,
    NodeRow,
    Pairs,
    SandboxRow,
    held_resources,
    holds_all_resources,
    is_placed,
    is_waiting,
)

#: Maximum placements in one pass: a proposal of about 60 KiB that takes tens of milliseconds.
PLACEMENTS_MAX: Final = 1000
#: Maximum sandboxes in one pass for which others must end.
PREEMPTIONS_MAX: Final = 200
#: If no place is found for a shape, it looks again after this time. The time doubles with each
#: failure, up to the second value.
_PREEMPT_RETRY_MS: Final = 1000
_PREEMPT_RETRY_MS_MAX: Final = 60_000
#: Shapes in one pass for which no place is found. Each takes up to some milliseconds, because the
#: sandboxes of many nodes are compared. If there are more, the next ones have to wait a moment.
_PREEMPT_FAILURES_MAX: Final = 8
_PREEMPT_PAUSE_MS: Final = 250
#: Maximum pairs of a parked shape and a node with freed capacity that one pass checks. Shapes that
#: were not checked are retried after their timeout.
_UNPARK_CHECKS_MAX: Final = 50_000

#: Maximum shapes in one pass for which no node is found. Each may examine all nodes, which takes
#: 0.06 ms with 1,000 nodes.
_FAILED_SHAPES_MAX: Final = 200
#: Maximum shapes that `decide_creates` tries to place. Each may examine all nodes.
_CREATE_SHAPES_MAX: Final = 32

#: A node that has the image of a sandbox is chosen if its score is at most this much lower than
#: that of the best other node. So a popular image spreads over the cluster as its nodes fill up.
_IMAGE_SCORE_BONUS: Final = 30.0
#: Lists of suitable nodes to keep. Each may contain all nodes.
_ELIGIBLE_MAX: Final = 1000

#: Runtime, node selector and image of a shape: what does not depend on free capacity.
_Requirements: TypeAlias = tuple[str, Pairs, str]


class Scheduler:
    """Places sandboxes on nodes. Each new leader creates a new one with `from_machine`.

    Args:
        machine: The replicated state. Only preemptions read it; everything else comes from events.
        uniform: Returns random numbers x with 0 ≤ x < 1, such as `random.Random(seed).random`.
        strategy: Whether to spread sandboxes over the nodes or to pack them.
        leader_host: Host of the leading control node. A node on this host gets a lower score.
            Empty: no node gets a lower score.
    """

    def __init__(
        self,
        machine: Machine,
        uniform: Uniform,
        *,
        strategy: Strategy = Strategy.SPREAD,
        leader_host: str = "",
    ) -> None:
        self._machine = machine
        self._uniform = uniform
        self._strategy = strategy
        self._leader_host = leader_host
        #: All nodes, by id.
        self._nodes: dict[str, NodeView] = {}
        #: Decisions that are not confirmed by an event yet, by sandbox id.
        self._reserved: dict[str, Reservation] = {}
        self._pending = PendingSandboxes()
        self._shares = ProjectShares(self._nodes)
        self._private_networks = PrivateNetworks(self._nodes, strategy, uniform)
        self._groups = GroupNodes()
        self._volumes = VolumeNodes()
        self._claims = Claims(self._nodes)
        self._explainer = Explainer(
            self._nodes, self._pending, self._private_networks, self._volumes, self._groups
        )
        #: Number of placed sandboxes with each priority.
        self._priorities: Counter[int] = Counter()
        #: Number of creates in unapplied log entries for which no node was found.
        self._unplaced = 0
        #: Schedulable nodes that match the requirements, and those of them that have the image;
        #: cleared when a node changes.
        self._eligible: dict[_Requirements, tuple[list[NodeView], list[NodeView]]] = {}
        #: Nodes that had enough room for a shape of any project at `_candidates_epoch`.
        self._candidates: dict[Shape, Candidates] = {}
        self._candidates_epoch = 0
        #: Increases when a node gains free capacity.
        self._capacity_epoch = 0
        #: Nodes that have gained free capacity since the parked shapes were last checked.
        self._freed_nodes: dict[str, NodeView] = {}
        #: When to look again for sandboxes that can give way.
        self._preempt_ms = 0
        #: Time of the last decision.
        self._now_ms = 0

    @classmethod
    def from_machine(
        cls,
        machine: Machine,
        uniform: Uniform,
        *,
        now_ms: int = 0,
        strategy: Strategy = Strategy.SPREAD,
        leader_host: str = "",
    ) -> Scheduler:
        """Return a scheduler for the current state of the machine, at a time as for `decide`."""
        scheduler = cls(machine, uniform, strategy=strategy, leader_host=leader_host)
        for row in machine.nodes():
            held = machine.allocated(row.id)
            scheduler._nodes[row.id] = NodeView(row, held, leader_host)
        scheduler._shares.load(machine)
        scheduler._explainer.node_groups = tuple(machine.node_groups())
        for sandbox in machine.in_private_networks():
            scheduler._private_networks.add(
                sandbox.id, shape_of(sandbox.spec, sandbox.project), sandbox.node_id
            )
        for volume in machine.volumes():
            scheduler._volumes.update(volume)
        for sandbox in machine.sandboxes():
            if is_placed(sandbox):
                scheduler._priorities[sandbox.spec.priority] += 1
                if sandbox.spec.group is not None:
                    shape = shape_of(sandbox.spec, sandbox.project)
                    scheduler._groups.add(sandbox.id, shape, sandbox.node_id)
        places = {row.displaced_by: row.node_id for row in machine.giving_way()}
        for sandbox in machine.pending():
            entry, shape = queue_entry(sandbox), shape_of_waiting(sandbox)
            if sandbox.id in places:  # an earlier leader has chosen it
                scheduler._claim(entry, shape, places[sandbox.id], now_ms)
            else:
                scheduler._pending.add(entry, shape)
        return scheduler

    # ── Input ────────────────────────────────────────────────────────────────────────────────

    def observe(self, events: Sequence[Event]) -> None:
        """Process committed changes, in order. It must receive every event after `from_machine`."""
        for event in events:
            if isinstance(event, SandboxChanged):
                self._sandbox_changed(event.row, event.previous)
            elif isinstance(event, NodeChanged):
                self._node_changed(event)
            elif isinstance(event, NodeRemoved):
                self._node_removed(event.row)
            elif isinstance(event, ProjectChanged):
                if event.row.name and not self._shares.are_needed:
                    self._shares.start(self._private_networks.kept())
                self._shares.set_weight(event.row.name, event.row.weight)
            elif isinstance(event, ProjectRemoved):
                self._shares.forget(event.name)
                self._pending.forget(event.name)
            elif isinstance(event, VolumeChanged):
                self._volumes.update(event.row)
                if event.row.directory and not event.row.node_id:
                    self._volume_released(event.row.name)
            elif isinstance(event, VolumeRemoved):
                self._volumes.remove(event.row)
            elif isinstance(event, NodeGroupsChanged):
                self._explainer.node_groups = event.rows

    def cancel_placements(self, sandbox_ids: Iterable[str]) -> None:
        """Cancel placements that were refused or not proposed, and queue their sandboxes again.

        Pass `Assigned.refused` after each commit. Ids without a reservation are ignored.
        """
        for key in sandbox_ids:
            self._give_up(key)
            reservation = self._reserved.get(key)
            if reservation is None:
                continue
            self._release(key, reservation)
            if reservation.entry is not None:
                self._pending.add(reservation.entry, reservation.shape)

    def cancel_command(self, command: AssignSandboxes) -> None:
        """Cancel all decisions of a command that was not proposed, or that may not be committed."""
        self.cancel_placements(placement.sandbox_id for placement in command.placements)
        self.cancel_placements(preemption.sandbox_id for preemption in command.preemptions)
        for explanation in command.explanations:
            self._pending.reset_explained(explanation.sandbox_ids)

    def expect_image(self, node_id: str, reference: str) -> None:
        """Treat a node as if it had reported an image, which it will do soon."""
        view = self._nodes.get(node_id)
        if view is not None:
            view.expected_images.append(reference)
            self._eligible.clear()

    def record_load(self, node_id: str, load_per_core: float, shortage: str = "") -> None:
        """Record what a node reported in a heartbeat.

        Args:
            node_id: The node.
            load_per_core: Its load average, divided by the number of cores.
            shortage: Why it takes no new sandboxes now; empty: it takes them.
        """
        view = self._nodes.get(node_id)
        if view is not None:
            view.load_per_core = load_per_core
            view.rescore()
            ended = bool(view.shortage) and not shortage
            view.shortage = shortage
            if ended:
                self._capacity_freed(view)

    # ── Decisions ────────────────────────────────────────────────────────────────────────────

    @property
    def pending_count(self) -> int:
        """Number of sandboxes that wait for a decision."""
        return len(self._pending)

    def waiting(self) -> list[tuple[Shape, int]]:
        """Return the shapes for which no node has room, with their numbers, most urgent first.

        Of a private network, there is one that needs the room for all its sandboxes. Sandboxes that
        can only use a node that exists are left out.
        """
        found: dict[Shape, int] = {}
        for queue in sorted(
            (queue for queue in self._pending.shapes() if queue.parked),
            key=lambda queue: queue.entries[0],
        ):
            shape, count = queue.shape, queue.members
            if shape.private is not None:
                if self._private_networks.is_bound(shape):
                    continue
                shape, count = whole_shape(shape), 1
            if not shape.volumes and NODE_LABEL not in dict(shape.node_selector):
                found[shape] = found.get(shape, 0) + count
        return list(found.items())

    def decide(self, now_ms: int, limit: int = PLACEMENTS_MAX) -> AssignSandboxes | None:
        """Place up to `limit` pending sandboxes. Return None if there is nothing to propose.

        Each placement reserves capacity until `observe` confirms it or it is cancelled.
        """
        self._now_ms = now_ms
        placements = self._place_claimed(now_ms)
        self._unpark(now_ms)
        projects = self._pending.ready_projects()
        ready = (self._pending.first(project) for project in projects)
        priority = max((-item[0][0] for item in ready if item is not None), default=0)
        held = [
            -queue.entries[0][0] for queue in self._pending.shapes() if is_patient(queue, now_ms)
        ]
        if held and priority > max(held):  # the more important ones can use what is kept for others
            priority = max(held)
            placements += self._place(now_ms, limit - len(placements), projects, above=priority)
        with self._holding(Placed(projects, priority, now_ms)):
            placements += self._place(now_ms, limit - len(placements), projects)
        preemptions = self._preempt(now_ms)
        explanations = self._explainer.next(now_ms)
        if not placements and not explanations and not preemptions:
            return None
        return AssignSandboxes(tuple(placements), explanations, preemptions)

    def _place(
        self, now_ms: int, limit: int, projects: Sequence[str], above: int | None = None
    ) -> list[Placement]:
        """Place sandboxes of projects, which take turns; perhaps only those above a priority."""
        placements: list[Placement] = []
        tries = _FAILED_SHAPES_MAX
        turns = Turns(self._shares, projects)
        project = turns.next
        while len(placements) < limit and tries and project is not None:
            next_item = self._pending.first(project)
            if next_item is None:
                project = turns.drop()
                continue
            entry, queue = next_item
            if above is not None and -entry[0] <= above:
                project = turns.drop()
                continue
            if queue.is_group:
                self._pending.park(queue, now_ms)
                placed = self._place_group(queue)
                placements += placed
                tries -= not placed
                project = turns.end()
                continue
            view = self._choose(queue)
            if view is None:
                self._pending.park(queue, now_ms)
                project = turns.end()
                tries -= 1
                continue
            self._pending.pop(queue)
            placements.append(self._reserve(entry[3], entry, queue, view))
            if self._shares.are_needed:
                project = turns.end()
        return placements

    def _place_group(self, queue: ShapeQueue) -> list[Placement]:
        """Place all waiting sandboxes of a group, or none."""
        placements: list[Placement] = []
        if not self._has_room(queue):
            return placements
        while queue.members and (view := self._choose(queue)) is not None:
            entry = self._pending.first_parked(queue)
            self._pending.pop_parked(queue)
            placements.append(self._reserve(entry[3], entry, queue, view))
        return placements

    def _reserve(
        self, sandbox_id: str, entry: QueueEntry | None, queue: ShapeQueue, view: NodeView
    ) -> Placement:
        """Allocate what a sandbox needs on a node. It has no entry if it does not exist yet."""
        shape = queue.shape
        view.allocate(queue.held, 1)
        self._shares.allocate(shape.project, queue.held, 1)
        self._reserved[sandbox_id] = Reservation(view.row.id, queue.held, shape, entry)
        self._bind(sandbox_id, shape, view.row.id)
        self._volumes.reserve(shape, view.row.id)
        return _placement(sandbox_id, GENERATION_FIRST if entry is None else entry[2], view, shape)

    def _bind(self, sandbox_id: str, shape: Shape, node_id: str) -> None:
        """Record the node of a sandbox, if the places of others depend on it."""
        self._private_networks.add(sandbox_id, shape, node_id)
        self._groups.add(sandbox_id, shape, node_id)

    def _unbind(self, sandbox_id: str) -> None:
        self._private_networks.remove(sandbox_id)
        self._groups.remove(sandbox_id)

    def _place_claimed(self, now_ms: int) -> list[Placement]:
        """Place the sandboxes for which others have ended."""
        for claim in self._claims.take_stale(now_ms):
            self._pending.add(claim.entry, claim.shape)
            if claim.node_id in self._nodes:
                self._capacity_freed(self._nodes[claim.node_id])
        placements: list[Placement] = []
        for key, claim in self._claims.take_free(self._freed_nodes.values()):
            view = self._nodes[claim.node_id]
            placements.append(_placement(key, claim.entry[2], view, claim.shape))
            self._reserved[key] = Reservation(*claim[:4])
            self._shares.allocate(claim.shape.project, claim.held, 1)
            self._volumes.reserve(claim.shape, claim.node_id)
        return placements

    def _preempt(self, now_ms: int) -> tuple[Preemption, ...]:
        """Let less important sandboxes end for those for which no node has room."""
        lowest = min((each for each, count in self._priorities.items() if count), default=None)
        if lowest is None or now_ms < self._preempt_ms:
            return ()
        waiting = [
            (self._pending.first_parked(queue), queue)
            for queue in self._pending.shapes()
            if queue.parked
            and queue.preempt_ms <= now_ms
            and queue.shape.private is None
            and queue.shape.group is None
        ]
        waiting = [item for item in waiting if -item[0][0] > lowest]
        # First those that have not looked yet, so that nobody can crowd them out.
        waiting.sort(key=lambda item: (item[1].preempt_failures > 0, item[0]))
        found: list[Preemption] = []
        failures = 0
        finder = VictimFinder(self._machine, self._shares, self._uniform) if waiting else None
        for _, queue in waiting:
            if failures >= _PREEMPT_FAILURES_MAX:
                self._preempt_ms = now_ms + _PREEMPT_PAUSE_MS
                break
            while finder is not None and queue.members and len(found) < PREEMPTIONS_MAX:
                entry = self._pending.first_parked(queue)
                row = self._machine.sandbox_by_id(entry[3])
                if -entry[0] <= lowest or row is None or row.displaced_by:
                    break  # who has lost a place takes none, so that there are no chains
                nodes = self._usable(queue.shape)
                choice = finder.choose(queue.held, -entry[0], row.project, nodes)
                if choice is None:
                    failures += 1
                    delay_ms = _PREEMPT_RETRY_MS << min(queue.preempt_failures, 10)
                    queue.preempt_ms = now_ms + min(delay_ms, _PREEMPT_RETRY_MS_MAX)
                    queue.preempt_failures += 1
                    break
                queue.preempt_failures = 0
                self._pending.pop_parked(queue)
                node_id = choice.view.row.id
                self._claim(entry, queue.shape, node_id, now_ms)
                victims = tuple(row.id for row in choice.victims)
                found.append(Preemption(entry[3], entry[2], node_id, victims))
        return tuple(found)

    def _claim(self, entry: QueueEntry, shape: Shape, node_id: str, now_ms: int) -> None:
        until_ms = now_ms + CLAIM_MS_MAX
        self._claims.add(entry[3], Claim(node_id, shape.needs, shape, entry, until_ms))

    def _give_up(self, sandbox_id: str) -> None:
        """Let a sandbox wait again for any node, if a place is being freed for it."""
        claim = self._claims.drop(sandbox_id)
        if claim is not None:
            self._pending.add(claim.entry, claim.shape)

    def decide_creates(self, creates: Sequence[CreateSandbox]) -> tuple[AssignSandboxes, int]:
        """Place sandboxes that are about to be created, in the same log entry (docs/adr/0028).

        Sandboxes for which no node is found, or which must wait behind others, are left to
        `decide`. Placements reserve capacity as in `decide`. If such a sandbox is not created,
        `cancel_placements` releases its capacity without queueing it.

        Returns:
            The placements, and the number of sandboxes for which no node was found. Pass this
            number to `finish_creates` when the log entry has ended. Until then, no other creates
            are placed in this way, because these sandboxes have priority for freed capacity.
        """
        if self._has_earlier_requests():
            return AssignSandboxes(), 0
        projects = {create.project for create in creates}
        priority = min((create.spec.priority for create in creates), default=0)
        with self._holding(Placed(projects, priority, self._now_ms)):
            placements, unplaced = self._place_creates(creates)
        self._unplaced += unplaced
        return AssignSandboxes(tuple(placements)), unplaced

    def _place_creates(self, creates: Sequence[CreateSandbox]) -> tuple[list[Placement], int]:
        """Return placements, and the number of sandboxes for which no node was found."""
        placements: list[Placement] = []
        queues: dict[Shape, ShapeQueue | None] = {}
        unplaced = 0
        for create in in_turn(creates, self._shares):
            shape = self._volumes.complete(shape_of(create.spec, create.project))
            key = create.sandbox_id
            if shape not in queues:
                may_try = len(queues) < _CREATE_SHAPES_MAX and not self._pending.has_shape(shape)
                queues[shape] = ShapeQueue(shape) if may_try else None
            queue = queues[shape]
            if queue is None or key in self._reserved:
                continue
            view = self._choose(queue)
            if view is None:
                unplaced += 1
                queues[shape] = None
                continue
            placements.append(self._reserve(key, None, queue, view))
        return placements, unplaced

    @contextmanager
    def _holding(self, placed: Placed) -> Iterator[None]:
        """Place sandboxes in the block, without what others have the right to get first."""
        if not placed.projects or not len(self._pending):
            yield
            return
        parked = [queue for queue in self._pending.shapes() if queue.parked]
        with hold(self._shares, parked, placed, self._suitable_nodes) as holds:
            yield
        if holds:
            self._capacity_epoch += 1

    def finish_creates(self, unplaced: int) -> None:
        """Record the end of a log entry of creates, `unplaced` of which had found no node."""
        self._unplaced -= unplaced

    def _has_earlier_requests(self) -> bool:
        """Whether other sandboxes may have priority for the free capacity."""
        if self._unplaced or self._pending.has_ready():
            return True
        return bool(self._freed_nodes) and len(self._pending) > 0

    def next_ms(self, now_ms: int) -> int | None:
        """Return when to call `decide` again if no event arrives; None if not necessary."""
        if self._freed_nodes and (len(self._pending) or len(self._claims)):
            return now_ms
        times: list[int] = [] if self._claims.next_ms is None else [self._claims.next_ms]
        for queue in self._pending.shapes():
            if not queue.parked:
                return now_ms
            times.append(min(queue.retry_ms, max(self._explainer.next_ms, queue.explain_ms)))
            if len(queue.explained) < queue.members:
                times.append(self._explainer.next_ms)
        return max(now_ms, min(times)) if times else None

    # ── Events ───────────────────────────────────────────────────────────────────────────────

    def _sandbox_changed(self, row: SandboxRow, previous: SandboxRow | None) -> None:
        if (
            previous is not None
            and HOLDS_ALL_RESOURCES[previous.state]
            and holds_all_resources(row)
        ):
            if row.spec is not previous.spec:  # its limits may have changed
                self._account(previous, -1)
                self._account(row, 1)
            return  # the most frequent case: the allocation does not change
        if previous is not None:
            self._account(previous, -1)
        reservation = self._reserved.get(row.id)
        if is_waiting(row):
            if reservation is None and row.id not in self._claims:
                self._pending.add(queue_entry(row), shape_of_waiting(row))
            elif reservation is not None and reservation.entry is None:
                self._reserved[row.id] = reservation._replace(entry=queue_entry(row))
            self._account(row, 1)  # a QUEUED one has its files on a node
            return
        self._pending.remove(row.id)
        if self._claims.drop(row.id) is not None:
            self._capacity_epoch += 1
        if reservation is not None:
            confirmed = HOLDS_ALL_RESOURCES[row.state] and row.node_id == reservation.node_id
            if confirmed and reservation.held.disk_bytes == row.spec.disk_bytes:
                del self._reserved[row.id]  # the capacity stays allocated
                self._priorities[row.spec.priority] += 1
                self._volumes.release(reservation.shape)
                return
            self._release(row.id, reservation)
        self._account(row, 1)

    def _account(self, row: SandboxRow, sign: int) -> None:
        view = self._nodes.get(row.node_id)
        if view is not None and is_placed(row):
            held = held_resources(row)
            view.allocate(held, sign)
            self._priorities[row.spec.priority] += sign
            self._shares.allocate(row.project, held, sign)
            if row.spec.private is not None or row.spec.group is not None:
                if sign > 0:
                    self._bind(row.id, shape_of(row.spec, row.project), row.node_id)
                else:
                    self._unbind(row.id)
            if sign < 0:
                self._capacity_freed(view)

    def _release(self, sandbox_id: str, reservation: Reservation) -> None:
        del self._reserved[sandbox_id]
        self._shares.allocate(reservation.shape.project, reservation.held, -1)
        self._unbind(sandbox_id)
        self._volumes.release(reservation.shape)
        view = self._nodes.get(reservation.node_id)
        if view is not None:
            view.allocate(reservation.held, -1)
            self._capacity_freed(view)

    def _capacity_freed(self, view: NodeView) -> None:
        self._freed_nodes[view.row.id] = view
        self._capacity_epoch += 1

    def _node_changed(self, event: NodeChanged) -> None:
        row = event.row
        view = self._nodes.get(row.id)
        if view is None:
            view = self._nodes[row.id] = NodeView(row, NO_RESOURCES, self._leader_host)
        else:
            view.update_row(row, self._leader_host)
        self._eligible.clear()
        self._shares.nodes_changed()
        self._capacity_freed(view)

    def _node_removed(self, row: NodeRow) -> None:
        self._nodes.pop(row.id, None)
        self._freed_nodes.pop(row.id, None)
        self._eligible.clear()
        self._shares.nodes_changed()
        self._capacity_epoch += 1

    # ── Choosing ─────────────────────────────────────────────────────────────────────────────

    def _choose(self, queue: ShapeQueue) -> NodeView | None:
        shape = queue.shape
        suitable, with_image = self._eligible_nodes(shape)
        if shape.volumes and (required := self._volumes.nodes_of(shape)):
            suitable, with_image = [one for one in suitable if required == {one.row.id}], []
            if shape.private is None:
                return suitable[0] if suitable and suitable[0].fits(shape) else None
        if shape.private is not None:
            return self._private_networks.choose(shape, suitable, with_image)
        if shape.group is not None and shape.group.apart:
            return choose_best(self._groups.others(shape, suitable), shape, self._uniform)
        view = self._choose_from(suitable, shape)
        if view is None or not with_image:
            return view
        near, _ = choose_from_sample(with_image, shape, self._uniform)
        if near is not None and shape.image.startswith(SNAPSHOT):
            return near  # other nodes would have to copy a whole disk first
        return view if near is None or near.score < view.score - _IMAGE_SCORE_BONUS else near

    def _suitable_nodes(self, shape: Shape) -> Sequence[NodeView]:
        return self._eligible_nodes(shape)[0]

    def _usable(self, shape: Shape) -> Sequence[NodeView]:
        """Return the suitable nodes, and of these only the one that has the volumes, if any."""
        suitable = self._suitable_nodes(shape)
        required = self._volumes.nodes_of(shape) if shape.volumes else set()
        return [one for one in suitable if required == {one.row.id}] if required else suitable

    def _choose_from(self, suitable: list[NodeView], shape: Shape) -> NodeView | None:
        if self._strategy is Strategy.SPREAD:
            view, certain = choose_from_sample(suitable, shape, self._uniform)
            if view is not None or certain:
                return view
        if self._candidates_epoch != self._capacity_epoch:
            self._candidates.clear()
            self._candidates_epoch = self._capacity_epoch
        anybodys = shape._replace(project="")
        candidates = self._candidates.get(anybodys)
        if candidates is None:
            candidates = Candidates(suitable, shape, self._strategy)
            self._candidates[anybodys] = candidates
        return candidates.choose(shape, self._uniform)

    def _eligible_nodes(self, shape: Shape) -> tuple[list[NodeView], list[NodeView]]:
        """Return the nodes that match a shape, and those of them that have its image.

        The second list is empty if every node has the image.
        """
        key = (shape.runtime, shape.node_selector, shape.image)
        found = self._eligible.get(key)
        if found is None:
            suitable = [
                view for view in self._nodes.values() if view.is_schedulable and view.matches(shape)
            ]
            image = shape.image
            with_image = [view for view in suitable if view.has_image(image)] if image else []
            found = suitable, [] if len(with_image) == len(suitable) else with_image
            if len(self._eligible) >= _ELIGIBLE_MAX:
                self._eligible.clear()
            self._eligible[key] = found
        return found

    def _unpark(self, now_ms: int) -> None:
        """Make parked shapes ready if a node with freed capacity fits, or their timeout has passed.

        The number of checks is limited. The limit is far above what a cluster with usual requests
        needs, so the order of the checks is not important.
        """
        freed = [view for view in self._freed_nodes.values() if view.is_schedulable]
        self._freed_nodes.clear()
        checks, retries = _UNPARK_CHECKS_MAX, _FAILED_SHAPES_MAX
        for queue in self._pending.shapes():
            if not queue.parked:
                continue
            shape = queue.shape
            if freed and checks > 0:
                checks -= len(freed)
                if queue.has_no_suitable_node and any(view.could_run(shape) for view in freed):
                    queue.explain_ms = 0  # The old explanation would end waits for the sandboxes.
                if any(
                    view.fits(shape) and view.matches(shape) and self._volumes.allow(view, shape)
                    for view in freed
                ) and (not queue.is_group or self._has_room(queue)):
                    self._pending.unpark(queue, capacity_freed=True)
                    continue
            if queue.retry_ms <= now_ms and retries:
                retries -= 1
                if self._has_room(queue):
                    self._pending.unpark(queue, capacity_freed=False)
                else:  # It stays parked, so that free capacity can be held for it.
                    queue.park(now_ms)

    def _has_room(self, queue: ShapeQueue) -> bool:
        """Whether the next sandbox of a shape can be placed, or a whole group."""
        if queue.is_group:
            room = self._groups.room_for(queue.shape, self._usable(queue.shape))
            return room >= queue.members
        return self._choose(queue) is not None

    def _volume_released(self, name: str) -> None:
        """Make the shapes ready that wait for a shared volume, which any node can use now."""
        for queue in self._pending.shapes():
            if queue.parked and name in queue.shape.volumes:
                self._pending.unpark(queue, capacity_freed=True)


def _placement(sandbox_id: str, generation: int, view: NodeView, shape: Shape) -> Placement:
    must_pull = bool(shape.image) and not view.has_image(shape.image)
    return Placement(sandbox_id, generation, view.row.id, must_pull)
