"""Changes the phases of sandboxes, and returns the actions for each change. It does no I/O."""

from collections import OrderedDict, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from prism_agent.reconciler.actions import (
    Action,
    CancelPull,
    Delete,
    Depart,
    Pause,
    Report,
    Resume,
    Save,
    ShortenGrace,
    Start,
    Stop,
)
from prism_agent.reconciler.model import (
    LIMITS_NOT_HELD,
    PULLING_IMAGE,
    Desired,
    Phase,
    Sandbox,
    WantedSandbox,
)

#: Reasons that a sandbox can have while it runs. They do not explain why it ends.
_RUNNING_REASONS: Final = frozenset({LIMITS_NOT_HELD, "PAUSE_FAILED", "RESUME_FAILED"})
#: Phases whose action is not interrupted. A stop or delete begins when the outcome is known.
UNINTERRUPTIBLE: Final = frozenset(
    {Phase.STARTING, Phase.PAUSING, Phase.RESUMING, Phase.SAVING, Phase.RESTORING}
)


class StartQueue:
    """The sandboxes that wait to start. Projects take turns, and each project's queue is FIFO.

    So a burst of one project delays a sandbox of another project by only one start. The leader
    already applies the weights of the projects when it sends the starts.
    """

    def __init__(self) -> None:
        #: Sandbox ID → project, for all waiting sandboxes.
        self._projects: dict[str, str] = {}
        #: Project → its waiting sandboxes; no deque is empty. The first project has the next turn.
        self._turns: OrderedDict[str, deque[str]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._projects)

    def __iter__(self) -> Iterator[str]:
        return iter(self._projects)

    def append(self, sandbox_id: str, project: str) -> None:
        """Add a sandbox, which must not be waiting yet."""
        self._projects[sandbox_id] = project
        self._turns.setdefault(project, deque()).append(sandbox_id)

    def remove(self, sandbox_id: str) -> None:
        """Remove a waiting sandbox."""
        project = self._projects.pop(sandbox_id)
        waiting = self._turns[project]
        waiting.remove(sandbox_id)
        if not waiting:
            del self._turns[project]

    def pop(self) -> str:
        """Remove and return the next sandbox. The queue must not be empty."""
        project, waiting = self._turns.popitem(last=False)
        sandbox_id = waiting.popleft()
        if waiting:
            self._turns[project] = waiting
        del self._projects[sandbox_id]
        return sandbox_id


@dataclass(slots=True)
class Transitions:
    """The sandboxes of one node, and the queue of their starts.

    Args:
        starts_max: Maximum number of starts in progress. More would only make each of them slower.
        fenced: The node has no lease, so the leader may have started some sandboxes elsewhere.
    """

    starts_max: int
    fenced: bool = field(default=False, kw_only=True)
    sandboxes: dict[str, Sandbox] = field(default_factory=dict, init=False)
    #: The IDs of the sandboxes that run on without a lease, because nobody outside can observe
    #: them. Invariant: empty unless `fenced`.
    unfrozen: set[str] = field(default_factory=set, init=False)
    #: Invariant: together, these two hold exactly the IDs of the sandboxes that are QUEUED.
    _queue: StartQueue = field(default_factory=StartQueue, init=False)
    _awaiting_lease: set[str] = field(default_factory=set, init=False)
    #: Invariant: together, these two sets hold exactly the IDs of the sandboxes that are STARTING.
    #: Only `_starting` counts for `starts_max`.
    _starting: set[str] = field(default_factory=set, init=False)
    _slow_starts: set[str] = field(default_factory=set, init=False)

    def is_fenced(self, wanted: WantedSandbox) -> bool:
        """Return whether a sandbox may run on another node, so it must begin nothing here."""
        return self.fenced and wanted.reschedules

    def _must_freeze(self, sandbox: Sandbox) -> bool:
        is_observable = sandbox.phase is Phase.READY and sandbox.sandbox_id not in self.unfrozen
        return is_observable and self.is_fenced(sandbox.wanted)

    def _dequeue(self, sandbox_id: str) -> None:
        if sandbox_id in self._awaiting_lease:
            self._awaiting_lease.remove(sandbox_id)
        else:
            self._queue.remove(sandbox_id)

    def _end_start(self, sandbox_id: str) -> None:
        self._starting.discard(sandbox_id)
        self._slow_starts.discard(sandbox_id)

    def _enqueue(self, sandbox: Sandbox) -> list[Action]:
        sandbox.phase = Phase.QUEUED
        sandbox.reason = sandbox.message = ""
        self._queue.append(sandbox.sandbox_id, sandbox.wanted.project)
        return [Report(sandbox.sandbox_id), *self._start_next()]

    def _start_next(self) -> list[Action]:
        """Start queued sandboxes while fewer than `starts_max` starts are in progress."""
        actions: list[Action] = []
        while self._queue and len(self._starting) < self.starts_max:
            sandbox = self.sandboxes[self._queue.pop()]
            if self.is_fenced(sandbox.wanted):
                self._awaiting_lease.add(sandbox.sandbox_id)
                continue
            sandbox.phase = Phase.STARTING
            sandbox.epoch = sandbox.wanted.epoch
            self._starting.add(sandbox.sandbox_id)
            actions.append(Start(sandbox.sandbox_id))
        return actions

    def _stop(self, sandbox: Sandbox, grace_s: float | None = None) -> Stop:
        sandbox.phase = Phase.STOPPING
        if sandbox.reason in _RUNNING_REASONS:
            sandbox.reason = sandbox.message = ""
        grace = sandbox.wanted.grace_s if grace_s is None else grace_s
        return Stop(sandbox.sandbox_id, grace)

    def _end(self, sandbox: Sandbox) -> Action:
        """Stop or save a sandbox that has processes, as the leader wants it."""
        if sandbox.wanted.desired is not Desired.SAVED and sandbox.wanted.departure is None:
            return self._stop(sandbox)
        # A save and a departure let the programs run for a while, so they need the lease.
        if self._must_freeze(sandbox):
            return self._pause(sandbox, by_node=True)
        if self.is_fenced(sandbox.wanted):
            return Report(sandbox.sandbox_id)
        if sandbox.is_frozen:
            return self._resume(sandbox)
        if sandbox.wanted.departure is not None:
            return Depart(sandbox.sandbox_id)
        is_paused = sandbox.phase is Phase.PAUSED
        sandbox.phase = Phase.SAVING
        sandbox.reason = sandbox.message = ""
        return Save(sandbox.sandbox_id, is_paused)

    def _report_stopped(self, sandbox: Sandbox) -> Stop | Report:
        """Report a sandbox without processes.

        If it must be STOPPED but has saved memory, discard that first.
        """
        if sandbox.has_memory and sandbox.wanted.desired is Desired.STOPPED:
            sandbox.reason = sandbox.message = ""
            return self._stop(sandbox)
        return Report(sandbox.sandbox_id)

    def _pause(self, sandbox: Sandbox, *, by_node: bool = False) -> Pause:
        sandbox.is_paused_by_node = by_node
        sandbox.phase = Phase.PAUSING
        return Pause(sandbox.sandbox_id)

    def _resume(self, sandbox: Sandbox) -> Resume:
        sandbox.phase = Phase.RESUMING
        return Resume(sandbox.sandbox_id)

    def _fail(self, sandbox: Sandbox, reason: str, message: str) -> list[Action]:
        sandbox.phase = Phase.FAILED
        sandbox.reason = reason
        sandbox.message = message
        return [Report(sandbox.sandbox_id)]

    def _delete(self, sandbox: Sandbox, grace_s: float | None = None) -> list[Action]:
        """Delete a sandbox now, or as soon as the action in progress has ended."""
        grace = sandbox.wanted.grace_s if grace_s is None else grace_s
        if sandbox.phase is Phase.DELETING:
            return [ShortenGrace(sandbox.sandbox_id, grace)]
        if sandbox.phase in UNINTERRUPTIBLE:
            sandbox.wanted = sandbox.wanted.deleted(grace)
            return []
        if sandbox.phase is Phase.STOPPING:
            sandbox.wanted = sandbox.wanted.deleted(grace)
            return [ShortenGrace(sandbox.sandbox_id, grace)]
        actions: list[Action] = [Delete(sandbox.sandbox_id, grace)]
        if sandbox.phase is Phase.QUEUED:
            self._dequeue(sandbox.sandbox_id)
        elif sandbox.phase is Phase.PULLING:
            actions.insert(0, CancelPull(sandbox.sandbox_id))
        if sandbox.reason == PULLING_IMAGE or sandbox.reason in _RUNNING_REASONS:
            sandbox.reason = sandbox.message = ""
        sandbox.phase = Phase.DELETING
        return actions

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken. Tests call this after each step."""
        if self.unfrozen and not self.fenced:
            raise AssertionError(f"{self.unfrozen} run without a lease, but the node has one")
        queued = [key for key, each in self.sandboxes.items() if each.phase is Phase.QUEUED]
        if sorted(queued) != sorted((*self._queue, *self._awaiting_lease)):
            raise AssertionError(f"{queued} are QUEUED, but the queue holds {list(self._queue)}")
        starting = {key for key, each in self.sandboxes.items() if each.phase is Phase.STARTING}
        if not self._slow_starts <= starting:
            raise AssertionError(f"{self._slow_starts} start slowly, but {starting} are STARTING")
        starting -= self._slow_starts
        if starting != self._starting:
            raise AssertionError(f"{starting} are STARTING, but {self._starting} are counted")
        if len(starting) > self.starts_max:
            raise AssertionError(f"{starting} are STARTING; the maximum is {self.starts_max}")
        if self._queue and len(starting) < self.starts_max:
            raise AssertionError("a sandbox is queued although another start is allowed")
        for key, each in self.sandboxes.items():
            if key != each.sandbox_id:
                raise AssertionError(f"sandbox {each.sandbox_id} is stored under the key {key}")
            if each.successor and each.successor.placed_epoch <= each.placed_epoch:
                raise AssertionError(f"{key}: the successor's placement is not higher")
