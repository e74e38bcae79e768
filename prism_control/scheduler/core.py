"""The scheduler: chooses nodes for sandboxes from the events of the state machine.

It keeps its own view of the nodes in memory. A decision reserves capacity in this view until its
commit is observed or the decision is cancelled, so two passes never assign the same capacity twice.
The same events and random numbers give the same decisions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from prism_control.scheduler.claims import Claim, Claims
from prism_control.scheduler.cluster import ClusterView
from prism_control.scheduler.explanations import Explainer, demand_for_nodes
from prism_control.scheduler.holds import CapacityHolder
from prism_control.scheduler.kept_room import with_kept_room
from prism_control.scheduler.pending import PendingSandboxes, ShapeQueue
from prism_control.scheduler.placement import Uniform
from prism_control.scheduler.preemption import Preemptor
from prism_control.scheduler.shares import ProjectOrder, in_turn
from prism_control.scheduler.views import (
    NodeView,
    QueueEntry,
    Reservation,
    Shape,
    queue_entry,
    shape_of,
    shape_of_waiting,
)
from prism_control.state.commands import (
    AssignSandboxes,
    CreateSandbox,
    Placement,
    TakesRoom,
)
from prism_control.state.events import (
    Event,
    NodeChanged,
    NodeRemoved,
    ProjectChanged,
    ProjectRemoved,
    SandboxChanged,
    VolumeChanged,
    VolumeRemoved,
)
from prism_control.state.machine import Machine
from prism_control.state.model import (
    EPOCH_FIRST,
    HOLDS_ALL_RESOURCES,
    PREEMPTING,
    SandboxRow,
    holds_all_resources,
    is_waiting,
)

#: Maximum placements in one pass: a proposal of about 60 KiB that takes tens of milliseconds.
PLACEMENTS_MAX: Final = 1000
#: Maximum pairs of a parked shape and a node with freed capacity that one pass checks. Shapes that
#: were not checked are retried after their timeout.
_UNPARK_CHECKS_MAX: Final = 50_000

#: Maximum shapes in one pass for which no node is found. Each may examine all nodes, which takes
#: 0.06 ms with 1,000 nodes.
_FAILED_SHAPES_MAX: Final = 200
#: Maximum shapes that `decide_creates` tries to place. Each may examine all nodes.
_CREATE_SHAPES_MAX: Final = 32


class Scheduler:
    """Places sandboxes on nodes. Each new leader creates a new one.

    Args:
        machine: The replicated state. The view of the nodes follows its events.
        uniform: Returns random numbers x with 0 ≤ x < 1, such as `random.Random(seed).random`.
        now_ms: The time, as for `decide`.
        leader_host: Host of the leading control node. A node on this host gets a lower score.
            Empty: no node gets a lower score.
    """

    def __init__(
        self, machine: Machine, uniform: Uniform, *, now_ms: int = 0, leader_host: str = ""
    ) -> None:
        self._machine = machine
        #: The leader updates this view with data that is not in the log, such as node load.
        self.cluster = ClusterView(machine, uniform, leader_host)
        #: Decisions that are not confirmed by an event yet, by sandbox id.
        self._reserved: dict[str, Reservation] = {}
        self._pending = PendingSandboxes()
        self._claims = Claims(self.cluster.nodes)
        self._holds = CapacityHolder(self.cluster, self._pending)
        self._preemptor = Preemptor(
            machine, self.cluster, self._pending, self._claims, self._holds, uniform
        )
        #: The leader gives the explainer a forecast of how the node groups will scale.
        self.explainer = Explainer(self.cluster, self._pending)
        #: Number of creates in unapplied log entries for which no node was found.
        self._unplaced = 0
        #: Time of the last decision.
        self._now_ms = 0
        for sandbox in machine.pending():
            entry = queue_entry(sandbox)
            shape = shape_of_waiting(sandbox)
            view = self.cluster.nodes.get(sandbox.claimed_node_id)
            if sandbox.reason == PREEMPTING and view is not None:
                # An earlier leader has started this preemption.
                self._claims.add(entry, shape, view.row.id, now_ms)
                self.cluster.capacity_freed(view)
            else:
                self._pending.add(entry, shape)

    # ── Input ────────────────────────────────────────────────────────────────────────────────

    def observe(self, events: Sequence[Event]) -> None:
        """Process committed changes, in order. It must receive every event since the start."""
        for event in events:
            if isinstance(event, SandboxChanged):
                self._sandbox_changed(event.row, event.previous)
                if event.row.spec.private is not None:
                    self.cluster.private_networks.update(event.row, event.previous)
            elif isinstance(event, NodeChanged):
                self.cluster.update_node(event.row)
            elif isinstance(event, NodeRemoved):
                self.cluster.remove_node(event.row.id)
            elif isinstance(event, ProjectChanged):
                self.cluster.shares.set_weight(event.row.name, event.row.weight)
            elif isinstance(event, ProjectRemoved):
                self.cluster.shares.forget(event.name)
                self._pending.forget(event.name)
                self._holds.forget(event.name)
            elif isinstance(event, VolumeChanged):
                if self.cluster.volumes.update(event.row):
                    self._volume_released(event.row.name)
            elif isinstance(event, VolumeRemoved):
                self.cluster.volumes.remove(event.row)

    def cancel_placements(self, sandbox_ids: Iterable[str]) -> None:
        """Cancel placements that were refused or not proposed, and queue their sandboxes again.

        Pass `Assigned.refused` after each commit. Ids without a reservation are ignored.
        """
        for key in sandbox_ids:
            self._release_claim(key)
            reservation = self._reserved.pop(key, None)
            if reservation is None:
                continue
            self.cluster.release(key, reservation)
            # Use the current row: the sandbox may have left its node since the decision.
            row = self._machine.sandbox_by_id(key)
            if row is not None and is_waiting(row):
                self._pending.add(queue_entry(row), shape_of_waiting(row))

    def cancel_command(self, command: AssignSandboxes) -> None:
        """Cancel all decisions of a command that was not proposed, or that may not be committed."""
        self.cancel_placements(placement.sandbox_id for placement in command.placements)
        self.cancel_placements(preemption.sandbox_id for preemption in command.preemptions)
        for explanation in command.explanations:
            self._pending.reset_explained(explanation.sandbox_ids)

    # ── Decisions ────────────────────────────────────────────────────────────────────────────

    @property
    def pending_count(self) -> int:
        """Number of sandboxes that wait for a decision."""
        return len(self._pending)

    def waiting(self) -> list[tuple[Shape, int]]:
        """Return the shapes for which no node has room, with their numbers, most urgent first.

        The shapes and numbers are the results of `demand_for_nodes`.
        """
        counts: dict[Shape, int] = {}
        for queue in sorted(
            (queue for queue in self._pending.shapes() if queue.parked),
            key=lambda queue: queue.entries[0],
        ):
            if (demand := demand_for_nodes(self.cluster, queue)) is not None:
                shape, count = demand
                counts[shape] = counts.get(shape, 0) + count
        return list(counts.items())

    def decide(self, now_ms: int, limit: int = PLACEMENTS_MAX) -> AssignSandboxes | None:
        """Place up to `limit` pending sandboxes. Return None if there is nothing to propose.

        Each placement reserves capacity until `observe` confirms it or it is cancelled.
        """
        self._now_ms = now_ms
        placements = self._place_claimed(now_ms)
        self._unpark(now_ms)
        placements += self._place_ready(now_ms, limit - len(placements))
        preemptions = self._preemptor.next(now_ms)
        explanations = self.explainer.next(now_ms)
        if not placements and not explanations and not preemptions:
            return None
        return AssignSandboxes(tuple(placements), explanations, preemptions)

    def _place_ready(self, now_ms: int, limit: int) -> list[Placement]:
        """Place the sandboxes that are not parked, without using room that is held for others."""
        self._holds.update(self._pending.ready_projects(), now_ms)
        placements = self._place_in_kept_room(now_ms, limit)
        projects = self._pending.ready_projects()
        shapes = self._pending.shapes()
        ready = [queue for queue in shapes if not queue.parked]
        with self._holds.hold(projects):
            placements += self._place(now_ms, limit - len(placements), projects)
        parked = [queue for queue in ready if queue.parked and queue.members]
        placements += self._place_higher_priority(parked, limit - len(placements))
        turn = self._holds.queue
        for queue in parked:
            if not queue.members:
                continue
            if turn is not None and self.cluster.has_room(queue):
                queue.block_by_hold(now_ms, len(shapes))
            else:
                queue.blocked_by_hold = False
                self.cluster.ask_for_kept_room(queue.shape, now_ms)
        return placements

    def _place_in_kept_room(self, now_ms: int, limit: int) -> list[Placement]:
        """Place the sandboxes whose turn it is, if there is room for them now."""
        queue = self._holds.queue
        if queue is None or queue.parked:
            return []
        first = self._pending.first(queue.shape.project)
        if first is not None and first[0][0] < self._pending.first_parked(queue)[0]:
            # Their project has a waiting sandbox with a higher priority.
            return []
        placements = self._place_parked(queue, min(limit, self._holds.count))
        if placements:
            queue.waits_since_ms = None
            self._holds.record_placement(self._pending.ready_projects(), now_ms)
        return placements

    def _place_higher_priority(self, parked: list[ShapeQueue], limit: int) -> list[Placement]:
        """Let sandboxes use room that is held for lower priorities of the same project."""
        placements: list[Placement] = []
        turn = self._holds.queue
        first = self._pending.first_parked
        if turn is None or not turn.members:
            return placements
        rank = first(turn)[0]
        same_project = [queue for queue in parked if queue.shape.project == turn.shape.project]
        for queue in sorted(same_project, key=first):
            while queue.members and first(queue)[0] < rank and len(placements) < limit:
                if not (placed := self._place_parked(queue, 1)):
                    break
                placements += placed
        return placements

    def _place(self, now_ms: int, limit: int, projects: Sequence[str]) -> list[Placement]:
        """Place the sandboxes of these projects. The projects take turns."""
        placements: list[Placement] = []
        tries = _FAILED_SHAPES_MAX
        turns = ProjectOrder(self.cluster.shares, projects)
        project = turns.next
        while len(placements) < limit and tries and project is not None:
            next_item = self._pending.first(project)
            if next_item is None:
                project = turns.drop()
                continue
            entry, queue = next_item
            if queue.is_gang:
                self._pending.park(queue, now_ms)
                placed = self._place_parked(queue, limit - len(placements))
                placements += placed
                if not placed:
                    tries -= 1
                project = turns.end()
                continue
            view = self.cluster.choose(queue.shape)
            if view is None:
                self._pending.park(queue, now_ms)
                project = turns.end()
                tries -= 1
                continue
            self._pending.pop(queue)
            placements.append(self._reserve(entry[3], entry, queue, view))
            project = turns.end()
        return placements

    def _place_parked(self, queue: ShapeQueue, limit: int) -> list[Placement]:
        """Place up to `limit` sandboxes of one shape. A gang is placed completely or not at all."""
        placements: list[Placement] = []
        if limit <= 0 or not self.cluster.has_room(queue):
            return placements
        count = queue.members if queue.is_gang else min(queue.members, limit)
        shape = queue.shape
        while len(placements) < count:
            entry = self._pending.first_parked(queue)
            if shape.is_returning and shape.gang is not None:
                home = self.cluster.members.of(shape.gang.id)[entry[3]].node_id
                view = self.cluster.nodes.get(home)
            else:
                view = self.cluster.choose(shape, queue.members if queue.is_gang else 1)
            if view is None:
                break
            self._pending.pop_parked(queue)
            placements.append(self._reserve(entry[3], entry, queue, view))
        return placements

    def _reserve(
        self, sandbox_id: str, entry: QueueEntry | None, queue: ShapeQueue, view: NodeView
    ) -> Placement:
        """Reserve room on a node. `entry` is None if the sandbox does not exist yet."""
        shape = queue.shape
        reservation = self._reserved[sandbox_id] = Reservation(view.row.id, queue.held, shape)
        self.cluster.reserve(sandbox_id, reservation)
        return _placement(sandbox_id, EPOCH_FIRST if entry is None else entry[2], view, shape)

    def _place_claimed(self, now_ms: int) -> list[Placement]:
        """Place the sandboxes whose claimed capacity has become free."""
        for claim in self._claims.take_stale(now_ms):
            self._pending.add(claim.entry, claim.shape)
            self._claim_ended(claim)
        placements: list[Placement] = []
        for key, claim in self._claims.take_free(self.cluster.freed_nodes.values()):
            view = self.cluster.nodes[claim.node_id]
            placements.append(_placement(key, claim.entry[2], view, claim.shape))
            self._reserved[key] = Reservation(claim.node_id, claim.held, claim.shape)
            self.cluster.shares.allocate(claim.shape.project, claim.held, 1)
            self.cluster.volumes.reserve(claim.shape, claim.node_id)
            self.cluster.gangs.add(key, claim.shape, claim.node_id)
        return placements

    def _release_claim(self, sandbox_id: str) -> None:
        """Release the claim of a sandbox, if it has one, and queue the sandbox again."""
        claim = self._claims.drop(sandbox_id)
        if claim is not None:
            self._pending.add(claim.entry, claim.shape)
            self._claim_ended(claim)

    def _claim_ended(self, claim: Claim) -> None:
        """Offer the room of a released claim to the sandboxes that wait."""
        if (view := self.cluster.nodes.get(claim.node_id)) is not None:
            self.cluster.capacity_freed(view)

    def decide_creates(self, creates: Sequence[CreateSandbox]) -> tuple[AssignSandboxes, int]:
        """Place sandboxes that are about to be created, in the same log entry.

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
        self._holds.update(projects, self._now_ms)
        if self._pending.has_ready():
            # A turn has ended, so the sandboxes that it kept out come first.
            return AssignSandboxes(), 0
        with self._holds.hold(projects):
            placements, unplaced = self._place_creates(creates)
        self._unplaced += unplaced
        return AssignSandboxes(tuple(placements)), unplaced

    def _place_creates(self, creates: Sequence[CreateSandbox]) -> tuple[list[Placement], int]:
        """Return placements, and the number of sandboxes for which no node was found."""
        placements: list[Placement] = []
        queues: dict[Shape, ShapeQueue | None] = {}
        unplaced = 0
        previous = None
        queue = None
        for create in in_turn(creates, self.cluster.shares):
            key = create.sandbox_id
            if previous != (create.spec, create.project):  # rare in a batch
                previous = create.spec, create.project
                shape = self.cluster.volumes.complete(shape_of(*previous))
                if shape not in queues:
                    may_try = len(queues) < _CREATE_SHAPES_MAX and not self._pending.has_shape(
                        shape
                    )
                    queues[shape] = ShapeQueue(shape) if may_try else None
                queue = queues[shape]
            if queue is None or key in self._reserved:
                continue
            view = self.cluster.choose(queue.shape)
            if view is None:
                unplaced += 1
                queue = queues[shape] = None
                continue
            placements.append(self._reserve(key, None, queue, view))
        return placements, unplaced

    def finish_creates(self, unplaced: int) -> None:
        """Record that a log entry of creates has ended. `unplaced` is from `decide_creates`."""
        self._unplaced -= unplaced

    def with_kept_room(self, commands: Sequence[TakesRoom], now_ms: int) -> list[TakesRoom]:
        """Return the commands, each with the reserved room that it must not take."""
        return with_kept_room(commands, self._machine, self.cluster, self._holds, now_ms)

    def _has_earlier_requests(self) -> bool:
        """Whether other sandboxes may have priority for the free capacity."""
        if self._unplaced or self._pending.has_ready():
            return True
        return bool(self.cluster.freed_nodes) and len(self._pending) > 0

    def next_ms(self, now_ms: int) -> int | None:
        """Return when to call `decide` again if no event arrives; None if not necessary."""
        if self.cluster.freed_nodes and (len(self._pending) or len(self._claims)):
            return now_ms
        times: list[int] = [] if self._claims.next_ms is None else [self._claims.next_ms]
        for queue in self._pending.shapes():
            if not queue.parked:
                return now_ms
            times.append(min(queue.retry_ms, max(self.explainer.next_ms, queue.explain_ms)))
            if len(queue.explained) < queue.members:
                times.append(self.explainer.next_ms)
        return max(now_ms, min(times)) if times else None

    # ── Events ───────────────────────────────────────────────────────────────────────────────

    def _sandbox_changed(self, row: SandboxRow, previous: SandboxRow | None) -> None:
        if row.spec.gang is not None:
            self.cluster.members.update(row)
        if (
            previous is not None
            and HOLDS_ALL_RESOURCES[previous.state]
            and holds_all_resources(row)
        ):
            if row.spec is not previous.spec:
                # The limits of the sandbox may have changed.
                self.cluster.account(previous, -1)
                self.cluster.account(row, 1)
            # This is the most frequent case: the node keeps the sandbox.
            return
        if previous is not None:
            self.cluster.account(previous, -1)
        reservation = self._reserved.get(row.id)
        if is_waiting(row):
            if previous is not None and is_waiting(previous) and previous.node_id != row.node_id:
                # The sandbox now waits for another node.
                self._release_claim(row.id)
                self._pending.remove(row.id)
            if reservation is None and row.id not in self._claims:
                self._pending.add(queue_entry(row), shape_of_waiting(row))
            # A QUEUED sandbox still uses disk space on its node.
            self.cluster.account(row, 1)
            return
        self._pending.remove(row.id)
        if (claim := self._claims.drop(row.id)) is not None:
            self._claim_ended(claim)
        if reservation is not None:
            del self._reserved[row.id]
            confirmed = HOLDS_ALL_RESOURCES[row.state] and row.node_id == reservation.node_id
            if confirmed and reservation.held.disk_bytes == row.spec.disk_bytes:
                self.cluster.confirm(row, reservation)
                return
            self.cluster.release(row.id, reservation)
        self.cluster.account(row, 1)

    # ── Parked shapes ────────────────────────────────────────────────────────────────────────

    def _unpark(self, now_ms: int) -> None:
        """Make parked shapes ready if a node with freed capacity fits, or their timeout has passed.

        The number of checks is limited. The limit is far above what a cluster with usual requests
        needs, so the order of the checks is not important.
        """
        freed = [view for view in self.cluster.freed_nodes.values() if view.is_schedulable]
        self.cluster.freed_nodes.clear()
        checks = _UNPARK_CHECKS_MAX
        retries = _FAILED_SHAPES_MAX
        for queue in self._pending.shapes():
            if not queue.parked:
                continue
            shape = queue.shape
            if freed and checks > 0:
                checks -= len(freed)
                if queue.has_no_suitable_node and any(view.could_run(shape) for view in freed):
                    # The old explanation would make calls that wait for these sandboxes fail.
                    queue.explain_ms = 0
                if any(
                    view.fits(shape)
                    and view.matches(shape)
                    and self.cluster.volumes.allow(view, shape)
                    for view in freed
                ) and (not queue.is_gang or self.cluster.has_room(queue)):
                    self._pending.unpark(queue, capacity_freed=True)
                    continue
            if queue.retry_ms <= now_ms and retries:
                retries -= 1
                if self.cluster.has_room(queue):
                    self._pending.unpark(queue, capacity_freed=False)
                else:
                    # The shape stays parked, so that free capacity can be held for it.
                    queue.park(now_ms)
                    queue.blocked_by_hold = False
                    self.cluster.ask_for_kept_room(shape, now_ms)

    def _volume_released(self, name: str) -> None:
        """Unpark the shapes that use a volume which is no longer bound to its node."""
        for queue in self._pending.shapes():
            if queue.parked and name in queue.shape.volumes:
                self._pending.unpark(queue, capacity_freed=True)


def _placement(sandbox_id: str, epoch: int, view: NodeView, shape: Shape) -> Placement:
    must_pull = bool(shape.image) and not view.has_image(shape.image)
    return Placement(sandbox_id, epoch, view.row.id, must_pull)
