"""A queue of create requests that wait for project quota.

Requests wait on the leader, before anything is proposed, so waiting costs no log entries. The queue
is not replicated: after a leader change, the requests are resent to the new leader.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from prism_contract.errors import NotLeaderError, QueueFullError, QuotaExceededError
from prism_control.state.machine import Machine
from prism_control.state.specs import Spec
from prism_daemon_base.notifier import Notifier

T = TypeVar("T")

#: Maximum number of queued create requests per project. Each is a call in progress, and a control
#: node serves only about 40,000 calls at a time, for all projects together.
_WAITING_MAX: Final = 5000
#: Retry hint for a create that finds the queue full.
_RETRY_AFTER_S: Final = 5.0


class _Project:
    """The waiting creates of one project."""

    def __init__(self) -> None:
        #: One event for each queued request, in order. An event is set when its request may have
        #: reached the head of the queue.
        self.waiting: deque[asyncio.Event] = deque()
        #: Specs of creates that had room and are not committed yet.
        self.proposed: list[Spec] = []

    def leave(self, turn: asyncio.Event) -> None:
        """Remove a create from the queue, and wake the first one."""
        self.waiting.remove(turn)
        if self.waiting:
            self.waiting[0].set()


class QuotaQueue:
    """Runs create requests in FIFO order, as soon as their project has free quota.

    Args:
        machine: Returns the replicated state.
        changed: Notified after each change of the state, and when this member loses leadership.
        leads: Returns whether this member leads.
    """

    def __init__(
        self,
        machine: Callable[[], Machine],
        changed: Notifier,
        leads: Callable[[], bool] = lambda: True,
    ) -> None:
        self._machine = machine
        self._changed = changed
        self._leads = leads
        #: Contains only projects that have waiting or proposed creates.
        self._projects: dict[str, _Project] = {}

    def __len__(self) -> int:
        """Return the number of projects with creates in the queue."""
        return len(self._projects)

    async def run(
        self,
        name: str,
        spec: Spec,
        deadline_s: float,
        create: Callable[[], Awaitable[T]],
        is_already_created: Callable[[], bool] = lambda: False,
    ) -> T:
        """Wait until a project has room for a sandbox, and create it.

        Args:
            name: The project.
            spec: The sandbox's spec.
            deadline_s: When to give up, by the clock of the event loop.
            create: Creates the sandbox. Called again if a request that bypassed the queue has used
                the free quota.
            is_already_created: Returns whether an earlier attempt of the same request has created
                the sandbox. Then `create` returns that sandbox, and needs no quota.

        Raises:
            QuotaExceededError: There was no room until the deadline, or the sandbox needs more than
                the whole quota, or the cluster has no room for its history.
            QueueFullError: Too many creates of the project wait.
            NotLeaderError: Another member leads now.
        """
        if is_already_created():
            return await create()
        too_large = self._machine().quota_refusal(name, spec, count_existing=False)
        if too_large is not None:
            raise too_large.error()
        project = self._projects.setdefault(name, _Project())
        if len(project.waiting) >= _WAITING_MAX:
            raise QueueFullError(
                f"project {name or 'default'!r}: {_WAITING_MAX} sandboxes wait for its quota "
                "already",
                retry_after_s=_RETRY_AFTER_S,
            )
        turn = asyncio.Event()
        project.waiting.append(turn)
        try:
            while True:
                try:
                    await self._wait(name, project, turn, spec, deadline_s, is_already_created)
                finally:
                    project.leave(turn)
                project.proposed.append(spec)
                try:
                    return await create()
                except QuotaExceededError as error:
                    if error.reason != QuotaExceededError.reason:
                        raise  # too many creates per second: the client tries again later
                    if error.field:
                        raise  # a limit of the cluster, such as for histories: `_wait` ignores it
                finally:
                    project.proposed.remove(spec)
                    if project.waiting:
                        # Wake the first waiting create. Its quota check has included this sandbox,
                        # which may have been counted twice, or may have been refused.
                        self._changed.notify()
                project.waiting.appendleft(turn)
        finally:
            if not project.waiting and not project.proposed:
                self._projects.pop(name, None)

    async def _wait(
        self,
        name: str,
        project: _Project,
        turn: asyncio.Event,
        spec: Spec,
        deadline_s: float,
        is_already_created: Callable[[], bool],
    ) -> None:
        """Return when a create is the first of its project, and there is room for it."""
        try:
            async with asyncio.timeout_at(deadline_s):
                while True:
                    if not self._leads():
                        raise NotLeaderError(
                            "this control node is not the leader any more", retry_after_s=0.5
                        )
                    if project.waiting[0] is not turn:
                        turn.clear()
                        await turn.wait()
                        continue
                    if is_already_created():
                        return
                    if self._machine().quota_refusal(name, spec, project.proposed) is None:
                        return
                    await self._changed.wait()
        except TimeoutError:
            if is_already_created():
                return
            refused = self._machine().quota_refusal(name, spec)
            if refused is not None:
                raise refused.error() from None
            raise QuotaExceededError(
                f"project {name or 'default'!r}: earlier sandboxes still wait for its quota"
            ) from None
