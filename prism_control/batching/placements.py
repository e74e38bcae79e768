"""Asks the scheduler on which nodes sandboxes should run, and proposes these placements.

A sandbox gets its node in one of two ways:

- `place_new`: in the log entry that creates it. This is the usual way. It saves a second entry and
  its round trip to the followers.
- `place_pending`: in a later entry, if it had to wait for room or must leave its node.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from prism_contract.errors import PrismError
from prism_control.batching.clock import monotonic_ms
from prism_control.batching.request_queue import PendingRequest, pause_after
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.core import Scheduler
from prism_control.state.commands import AssignSandboxes, Command, CreateSandbox, TakesRoom
from prism_control.state.results import Assigned, Result
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

#: Approximate size in the log of a command without its placements.
_COMMAND_BYTES: Final = 256
#: Approximate size that each placement adds.
_PLACEMENT_BYTES: Final = 64


class PlacementProposer:
    """Proposes the placements of one leader's scheduler, and reports their results to it.

    Args:
        scheduler: Chooses the nodes.
        submit: Proposes a command; see `Batcher.submit`.
        metrics: Metrics of the leader.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        submit: Callable[[Command, int], Awaitable[Result]],
        metrics: LeaderMetrics,
    ) -> None:
        self.scheduler = scheduler
        self._submit = submit
        self._metrics = metrics
        self._changed = Notifier()

    def place_new(self, requests: Sequence[PendingRequest]) -> Sequence[PendingRequest]:
        """Return the extra requests that place these creates in the same log entry."""
        creates = [each.command for each in requests if isinstance(each.command, CreateSandbox)]
        command, unplaced = self.scheduler.decide_creates(creates)
        if not command.placements and not unplaced:
            return ()
        return (PendingRequest(command, _COMMAND_BYTES, _Outcome(self, command, unplaced)),)

    def protect_kept_room(self, requests: Sequence[PendingRequest]) -> None:
        """Add the scheduler's reservations to the commands that take room without a placement."""
        commands_by_request = {
            each: each.command for each in requests if isinstance(each.command, TakesRoom)
        }
        if commands_by_request:
            updated = self.scheduler.with_kept_room(
                list(commands_by_request.values()), monotonic_ms()
            )
            for request, command in zip(commands_by_request, updated, strict=True):
                request.command = command
            self.wake()  # a turn may have ended, or a private network may have freed room

    async def place_pending(self) -> None:
        """Place waiting sandboxes, with one proposal at a time, until cancelled."""
        while True:
            command = self.scheduler.decide(monotonic_ms())
            if command is None:
                await self._wait_for_changes()
            else:
                await self._propose(command)

    def wake(self) -> None:
        """Let `place_pending` try again, because a waiting sandbox may fit now."""
        self._changed.notify()

    def record_result(self, command: AssignSandboxes, result: Result) -> None:
        """Count the placements, and let the scheduler place the refused sandboxes again."""
        if isinstance(result, Assigned):
            self.scheduler.cancel_placements(result.refused)
            # `refused` also has the sandboxes whose preemptions were refused.
            placed = {each.sandbox_id for each in command.placements}
            self._metrics.placements.labels("refused").inc(len(result.refused))
            self._metrics.placements.labels("committed").inc(len(placed - set(result.refused)))

    async def _wait_for_changes(self) -> None:
        """Wait until another scheduling pass may place something."""
        now_ms = monotonic_ms()
        next_ms = self.scheduler.next_ms(now_ms)
        timeout_s = None if next_ms is None else max((next_ms - now_ms) / 1000, 0.01)
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            return

    async def _propose(self, command: AssignSandboxes) -> None:
        size = _COMMAND_BYTES + _PLACEMENT_BYTES * len(command.placements)
        try:
            result = await self._submit(command, size)
        except PrismError as error:
            logger.warning("placements were not committed: %s", error)
            self.scheduler.cancel_command(command)
            await pause_after(error)
            return
        self.record_result(command, result)


class _Outcome:
    """Gets the result of placements that share a log entry with their creates.

    The batcher uses this object like the future of a caller.

    Args:
        placements: The proposer of the command.
        command: The placements.
        unplaced: Number of creates in the entry for which there was no node.
    """

    def __init__(
        self, placements: PlacementProposer, command: AssignSandboxes, unplaced: int
    ) -> None:
        self._placements = placements
        self._command = command
        self._unplaced = unplaced

    def done(self) -> bool:
        """Return False: nobody cancels this request."""
        return False

    def set_result(self, result: Result) -> None:
        """Record the result; the scheduler places refused sandboxes again."""
        self._placements.record_result(self._command, result)
        self._finish()

    def set_exception(self, error: Exception) -> None:
        """Release all reservations. The callers of the creates get the error."""
        self._placements.scheduler.cancel_command(self._command)
        self._finish()

    def _finish(self) -> None:
        self._placements.scheduler.finish_creates(self._unplaced)
        # A create may have failed and released its reservation. No event reports that, but other
        # sandboxes may be waiting for the resources.
        self._placements.wake()
