"""The assignments that the leader sends to each agent; the pure part of `prism_control.dispatch`.

Dispatch is level-triggered: an agent that connects first receives all its assignments, then the
changes. Sent assignments are recorded only to avoid sending them again; if a message is lost, the
next session repairs it. Here, an assignment is the row of its sandbox:
`encoding.rows.assignment_proto` makes the message.

The number of starts in flight is limited for each agent. A start is in flight from when it is sent
until the sandbox is READY, has ended, or is removed. Further starts are sent as the agent's reports
arrive, so a slow node delays only its own sandboxes. Stops and deletes are never held back.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from msgspec.structs import replace

from prism_control.scheduler.start_queue import StartQueue
from prism_control.state.events import Event, SandboxChanged
from prism_control.state.model import (
    DesiredState,
    SandboxRow,
    SandboxState,
    Transition,
    is_placed,
    lets_calls_finish,
)
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Egress, ImageMount

#: Maximum number of starts in flight for one agent. An agent runs only a few in parallel. The
#: others keep it busy while its report is sent and committed and the next start is delivered. Under
#: load this round trip takes 0.2 seconds, in which a fast agent starts hundreds.
STARTS_MAX: Final = 256
#: Maximum number of assignments in one batch.
BATCH_MAX: Final = 1000
#: A batch ends at this size, so that it stays below the message limit of 4 MiB.
_BATCH_BYTES_MAX: Final = 2 * 1024 * 1024
#: Size of an assignment without its spec.
_ASSIGNMENT_BYTES: Final = 512

_STARTING_STATES: Final = frozenset({SandboxState.SCHEDULED, SandboxState.STARTING})


#: The parts of an assignment that can change. An assignment is sent again only if they differ.
_SentState: TypeAlias = tuple[
    DesiredState,
    int,
    int,
    int,
    int,
    int,
    int,
    int,
    int,
    int | None,
    int | None,
    Egress | None,
    bytes,
    str,
    tuple[ImageMount, ...],
    Transition | None,
]


def needs_spec(row: SandboxRow) -> bool:
    """Return whether an assignment includes the spec: only if the sandbox must have processes."""
    must_run = row.desired is DesiredState.RUNNING or row.desired is DesiredState.PAUSED
    return must_run or (row.desired is DesiredState.STOPPED and lets_calls_finish(row))


class AgentDispatch:
    """The assignments of one agent session.

    Args:
        node_id: Id of the node.
        rows: The node's sandboxes (`Machine.sandboxes_on`), read after its registration was
            applied. Pass every later event to `observe`.
        reported_ids: Ids of the sandboxes that the agent listed in its registration.
        starts_max: Maximum number of starts in flight.
        weight_of: Returns the weight of a project.
    """

    def __init__(
        self,
        node_id: str,
        rows: Iterable[SandboxRow],
        reported_ids: Collection[str],
        starts_max: int = STARTS_MAX,
        weight_of: Callable[[str], int] = lambda _: 1,
    ) -> None:
        self.node_id = node_id
        self._starts_max = starts_max
        #: The last sent state of each assignment, by sandbox id.
        self._sent: dict[str, _SentState] = {}
        #: The sandboxes whose start is in flight, with their projects.
        self._starting: dict[str, str] = {}
        #: The number of these starts, by project.
        self._start_counts: Counter[str] = Counter()
        #: Delete commands for sandboxes that were moved to another node or removed.
        self._removals: deque[SandboxRow] = deque()
        #: Changed sandboxes to send, in order, except new starts.
        self._updates: dict[str, SandboxRow] = {}
        #: Sandboxes whose start was not sent yet.
        self._starts = StartQueue(weight_of)
        self._completed = False
        self._reported_ids = frozenset(reported_ids)
        for row in rows:
            self._update(row)

    @property
    def reported_count(self) -> int:
        """Number of sandboxes that the agent listed in its registration."""
        return len(self._reported_ids)

    @property
    def has_changes(self) -> bool:
        """Whether `take` would return assignments."""
        if not self._completed or self._updates or self._removals:
            return True
        return bool(self._starts) and len(self._starting) < self._starts_max

    @property
    def has_prompt_start(self) -> bool:
        """Whether a start should be sent at once, instead of with later ones.

        This is the case if its project has no start in flight, but another project has.
        """
        in_flight = self._start_counts
        return bool(in_flight) and any(each not in in_flight for each in self._starts.projects)

    def observe(self, event: SandboxChanged) -> None:
        """Process a change of a sandbox that is, or was, on this node."""
        row = event.row
        if row.node_id == self.node_id and is_placed(row):
            self._update(row)
        else:
            self._remove(row, event.previous)

    def complete(self) -> list[list[SandboxRow]]:
        """Return the first batches of the session: all sandboxes that the agent must keep.

        The agent deletes every sandbox that is not in these batches. The limit for starts applies
        here, too; starts that are left out are unknown to the agent, so it deletes nothing by
        mistake.
        """
        self._completed = True
        batches: list[list[SandboxRow]] = []
        while batch := self.take():
            batches.append(batch)
        return batches or [[]]

    def take(self, limit: int = BATCH_MAX) -> list[SandboxRow]:
        """Remove and return up to `limit` assignments that fit into one message."""
        batch: list[SandboxRow] = []
        size = 0
        while self._removals and len(batch) < limit:
            batch.append(self._removals.popleft())
        queues = ((False, self._updates.values()), (True, self._starts.in_order()))
        for is_start, queue in queues:
            # Collect the rows first: taking them one by one from the front of a dict is slow,
            # because each access skips all deleted entries.
            for row in list(islice(queue, limit - len(batch))):
                key = row.id
                if size >= _BATCH_BYTES_MAX:
                    break
                if not is_start:
                    del self._updates[key]
                elif len(self._starting) < self._starts_max:
                    self._starts.mark_sent(row)
                else:
                    break
                self._sent[key] = _sent_state(row)
                if _is_start(row) and key not in self._starting:
                    self._starting[key] = row.project
                    self._start_counts[row.project] += 1
                size += _size(row)
                batch.append(row)
        return batch

    def _update(self, row: SandboxRow) -> None:
        key = row.id
        is_start = _is_start(row)
        if not is_start:
            self._start_ended(key)
        elif row.awaits_history:
            return
        sent = self._sent.get(key)
        is_due = key in self._updates and _may_be_retry(row)
        if sent is not None and sent == _sent_state(row) and not is_due:
            self._updates.pop(key, None)
            self._starts.discard(row)
        elif is_start and key not in self._reported_ids and key not in self._starting:
            self._starts.put(row)
        else:
            self._starts.discard(row)
            self._updates[key] = row

    def _start_ended(self, sandbox_id: str) -> None:
        project = self._starting.pop(sandbox_id, None)
        if project is not None:
            self._start_counts[project] -= 1
            if not self._start_counts[project]:
                del self._start_counts[project]

    def _remove(self, row: SandboxRow, previous: SandboxRow | None) -> None:
        """Forget a sandbox that left this node; if the agent may have it, send a delete command.

        A LOST sandbox is not deleted, because an agent that was only unreachable may return with
        it.
        """
        key = row.id
        self._start_ended(key)
        self._starts.discard(row)
        self._updates.pop(key, None)
        was_sent = self._sent.pop(key, None) is not None or key in self._reported_ids
        is_deleted_or_lost = row.state in (SandboxState.DELETED, SandboxState.LOST)
        if was_sent and previous is not None and not is_deleted_or_lost:
            self._removals.append(
                replace(previous, desired=DesiredState.DELETED, grace_ms=0, expire_ms=0, project="")
            )


class Dispatch:
    """The open agent sessions of the leader. It passes events to the sessions that they affect."""

    def __init__(self) -> None:
        self._agents: dict[str, AgentDispatch] = {}

    def open(self, agent: AgentDispatch) -> None:
        """Add a session. It replaces an earlier session of the same node."""
        self._agents[agent.node_id] = agent

    def close(self, agent: AgentDispatch) -> None:
        """Remove a session, unless another session of the same node has replaced it."""
        if self._agents.get(agent.node_id) is agent:
            del self._agents[agent.node_id]

    def observe(self, events: Sequence[Event]) -> list[str]:
        """Process committed changes; return the nodes whose sessions have something to send.

        Each node is returned once, in the order of the changes.
        """
        affected: dict[str, None] = {}
        agents = self._agents
        for event in events:
            if not isinstance(event, SandboxChanged):
                continue
            node_id = event.row.node_id
            previous = event.previous
            previous_node_id = node_id if previous is None else previous.node_id
            for one in (node_id,) if previous_node_id == node_id else (previous_node_id, node_id):
                agent = agents.get(one)
                if agent is not None:
                    agent.observe(event)
                    affected[one] = None
        return [node_id for node_id in affected if self._agents[node_id].has_changes]


def _is_start(row: SandboxRow) -> bool:
    return row.desired is DesiredState.RUNNING and row.state in _STARTING_STATES


def _may_be_retry(row: SandboxRow) -> bool:
    """Return whether a save, pause or resume is requested.

    After a failure, a node only retries these if it receives the assignment again.
    """
    if row.state is SandboxState.PAUSED and row.desired is DesiredState.RUNNING:
        return True
    return row.desired is DesiredState.SAVED or row.desired is DesiredState.PAUSED


def _sent_state(row: SandboxRow) -> _SentState:
    spec = row.spec
    return (
        row.desired,
        row.epoch,
        row.grace_ms,
        row.expire_ms,
        row.resume_count,
        spec.cpu_millicores,
        spec.memory_bytes,
        spec.disk_bytes,
        spec.processes_max,
        spec.reserved_cpu_millicores,
        spec.reserved_memory_bytes,
        spec.egress,
        spec.for_agent,
        spec.image_object,
        spec.image_mounts,
        row.transition if row.desired is DesiredState.STOPPED else None,
    )


def _size(row: SandboxRow) -> int:
    """Return an upper bound for the size of an assignment in a message, in bytes."""
    if not needs_spec(row):
        return _ASSIGNMENT_BYTES
    # Short texts and numbers take up to twice as many bytes in protobuf.
    size = _ASSIGNMENT_BYTES + 2 * spec_bytes(row.spec)
    if row.recovery is not None:
        size += len(row.recovery.calls) + len(row.recovery.message.encode())
    return size
