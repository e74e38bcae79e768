"""Sends the files of a log to one other replica, and checks that this replica keeps them.

Segments go one after the other, so a hole is always damage. Packs go in parallel beside them.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final

from prism.agent.v1 import steps_pb2

from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.repair import WHOLE_LOG, Repairer
from prism_agent.data.logs.segment import damaged, is_pack
from prism_agent.data.logs.targets import PACKS_MAX, Target
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_daemon_base.cancellation import raise_if_cancelled
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.notifier import Notifier

logger = logging.getLogger(__name__)

#: The first pause after a failure.
_RETRY_MIN_S: Final = 0.02
#: The pause doubles up to this time.
_RETRY_MAX_S: Final = 1.0
#: How long a new target may need to get its own order from the leader.
_GRACE_S: Final = 10.0
#: A target that ends no request for this time counts as away. The store's timeouts take minutes.
_SILENCE_S: Final = 10.0
#: An answer trusts a list of the target's files for this time.
_TRUSTED_S: Final = 2.0
#: A long list is trusted longer, so that lists take about 1 % of a core.
_LISTED_FILES_PER_S: Final = 50
#: While no answer waits, the files are listed this many times less often.
_IDLE_FACTOR: Final = 15
#: A target keeps up if it lacks no more segments than this. A busy log always has some on the way.
_LAG_SEGMENTS_MAX: Final = 10
#: What all routine checks of a node read together, as the scrub of chunks does.
_CHECKED_BYTES_PER_S: Final = 8 * MIB


class Traffic:
    """What all senders of a node share."""

    def __init__(self) -> None:
        #: By the name of a target, so that one that hangs delays no other.
        self.pack_turns = defaultdict[str, SharedSlots](lambda: SharedSlots(PACKS_MAX))
        self.check_turn = asyncio.Lock()
        #: For metrics: the writes to other replicas, and the time that they took.
        self.writes = 0
        self.write_s = 0.0


class Sender:
    """Keeps one target up to date, for one order.

    Args:
        own: The replica of this node.
        target: The other replica.
        order: The order.
        changed: Notified when the log has new durable files, and when a target has.
        traffic: The limits of this node.
        on_progress: Called when the target has more files. It must notify `changed`.
    """

    def __init__(
        self,
        own: Repairer,
        target: Target,
        order: steps_pb2.LogOrder,
        changed: Notifier,
        traffic: Traffic,
        on_progress: Callable[[], None],
    ) -> None:
        self._own = own
        self._log = own.log
        self._target = target
        self._order = order
        self._changed = changed
        self._traffic = traffic
        self._on_progress = on_progress
        #: The files that the target has, as far as it has said, and the first segment not in them.
        self.files: set[int] = set()
        self._next_segment = 0
        #: The confirmed packs that the target lacks.
        self._lacking: set[int] = set()
        #: The files that the target has damaged or lost, whatever it lists.
        self._damaged: set[int] = set()
        #: Each answer of an earlier epoch has needed at most this many segments.
        self._earlier_segments = len(self._log.sizes)
        #: The files that the order's check has yet to compare.
        self._unchecked = [*self._log.files()] if order.check_ms else []
        self._has_answered = False
        self._must_list = asyncio.Event()
        self._began_s = self._listed_s = time.monotonic()
        self._failure: str | None = None
        #: Monotonic times: when each running request began, and when the last write ended.
        self._requests_s: list[float] = []
        self._written_s = 0.0

    @property
    def segments(self) -> int:
        """How many segments the target has, without a hole, and with their packs."""
        return 0 if self._lacking else self._next_segment

    @property
    def is_informed(self) -> bool:
        """Whether the target has answered, or has failed for longer than it may after a change."""
        return self._has_answered or time.monotonic() > self._began_s + _GRACE_S

    @property
    def has_caught_up(self) -> bool:
        """Whether the target has all steps that were answered in earlier epochs."""
        return self._has_answered and self.segments >= self._earlier_segments

    @property
    def keeps_up(self) -> bool:
        """Whether answers could wait for the target without a long delay."""
        return not self.problem and self.segments + _LAG_SEGMENTS_MAX >= len(self._log.sizes)

    @property
    def problem(self) -> str | None:
        """Why the last request has failed, or that one hangs; None if all is well."""
        oldest_s = min(self._requests_s, default=math.inf)
        if not self._failure and time.monotonic() > max(oldest_s, self._written_s) + _SILENCE_S:
            return f"{self._target.name}: it does not answer"
        return self._failure

    @property
    def is_checked(self) -> bool:
        """Whether the order's check has ended, and all damage is repaired."""
        return self.has_caught_up and not (self._unchecked or self._damaged)

    @property
    def is_listing(self) -> bool:
        """Whether the list that `list_if_old` has asked for is still missing."""
        return self._must_list.is_set()

    def list_if_old(self) -> None:
        """Look for lost files now, unless that was done a moment ago."""
        if time.monotonic() > self._listed_s + self._trusted_s():
            self._must_list.set()

    def _trusted_s(self) -> float:
        return max(_TRUSTED_S, len(self.files) / _LISTED_FILES_PER_S)

    async def run(self) -> None:
        """Send until cancelled."""
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S)
        while True:
            try:
                await self._begin()
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._send_segments())
                    group.create_task(self._send_packs(group))
                    group.create_task(self._watch())
                    group.create_task(self._check())
                    # In Python 3.11, a failure after this block has ended would leave the task
                    # marked as cancelled.
                    await asyncio.Event().wait()
            except* (PrismError, OSError) as errors:
                error = errors.exceptions[0]
                why = error.strerror if isinstance(error, OSError) else error
                why = error.message if isinstance(error, PrismError) else why
                if not self._failure:
                    backoff.reset()
                self._failure = f"{self._target.name}: {why}"
            raise_if_cancelled()
            await asyncio.sleep(backoff.next_s())

    @contextlib.contextmanager
    def _request(self) -> Iterator[None]:
        self._requests_s.append(began_s := time.monotonic())
        try:
            yield
        finally:
            self._requests_s.remove(began_s)

    async def _list(self) -> dict[int, int]:
        with self._request():
            return await self._target.sizes()

    async def _begin(self) -> None:
        found = await self._list()
        own = self._log.files()
        for number, size in found.items():
            if size != own.get(number) and await self._is_fork(number):
                self._own.report(WHOLE_LOG)
                raise damaged("a replica has segments that the writer of the log lacks")
        self.files = {it for it, size in own.items() if found.get(it, 0) >= size} - self._damaged
        self._lacking = self._log.confirmed_packs.keys() - self.files
        self._next_segment = 0
        self._listed_s = time.monotonic()
        # A new target fails until it has its order. The leader must not replace it for that.
        if not self._has_answered or (len(self.files) == len(own) and not self._unchecked):
            self._failure = None
        self._has_answered = True
        self._advance()

    async def _is_fork(self, number: int) -> bool:
        """Return whether the writer has forgotten a segment that it has signed."""
        log = self._log
        if not isinstance(log, LogWriter) or is_pack(number) or number < log.lost_before:
            return False
        return await self._own.is_authentic(number, await self._target.read(number))

    def _advance(self) -> None:
        while self._next_segment in self.files:
            self._next_segment += 1
        self._on_progress()

    async def _send_segments(self) -> None:
        while True:
            if self._next_segment < len(self._log.sizes):
                # Only a new or a damaged target lacks confirmed packs.
                self._lacking = self._log.confirmed_packs.keys() - self.files
                if not self._lacking:
                    await self._send(self._next_segment)
                    continue
            await self._changed.wait()

    async def _send_packs(self, group: asyncio.TaskGroup) -> None:
        sending: set[int] = set()

        async def send(number: int) -> None:
            async with self._traffic.pack_turns[self._target.name].turn(self._log.id):
                await self._send(number)
                sending.remove(number)

        turn = 0
        while True:
            while len(sending) < PACKS_MAX // 2 and (numbers := self._next_packs(sending)):
                turn += 1
                sending.add(number := numbers[turn % len(numbers)])
                group.create_task(send(number))
            await self._changed.wait()

    def _next_packs(self, sending: set[int]) -> list[int]:
        """Return the next pack of each sandbox that waits, or else any pack that is missing."""
        log = self._log
        awaited = log.packs.awaited() if isinstance(log, LogWriter) else []
        queues = [left for it in (self._lacking, *awaited) if (left := it - self.files - sending)]
        if queues:
            return [*map(min, queues)]
        return sorted(log.pack_sizes().keys() - self.files - sending)[:1]

    async def _send(self, number: int) -> None:
        data = await self._own.read(number)
        if isinstance(self._log, LogWriter):
            self._log.begin_sending(number)
        began_s = time.monotonic()
        with self._request():
            await self._target.write(number, data)
        self._written_s = time.monotonic()
        self._traffic.writes += 1
        self._traffic.write_s += time.monotonic() - began_s
        self.files.add(number)
        self._lacking.discard(number)
        self._damaged.discard(number)
        self._failure = None
        self._advance()

    def _send_again(self, number: int) -> None:
        extra = {"log": self._log.id, "file": number, "replica": self._target.name}
        logger.warning("a replica of a log is damaged", extra=extra)
        self.files.discard(number)
        self._damaged.add(number)
        self._next_segment = min(self._next_segment, number)
        if number in self._log.confirmed_packs:
            self._lacking.add(number)
        self._changed.notify()

    async def _watch(self) -> None:
        """Look for lost files on both sides."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_IDLE_FACTOR * self._trusted_s()):
                    await self._must_list.wait()
            sent = {key: size for key, size in self._log.files().items() if key in self.files}
            found = await self._list()
            for number in (it for it, size in sent.items() if found.get(it, 0) < size):
                self._send_again(number)
            self._listed_s = time.monotonic()
            self._must_list.clear()
            self._changed.notify()
            await self._own.restore_missing()

    async def _check(self) -> None:
        """Read both copies of each file. The target is not trusted to check its own."""
        while self._unchecked:
            number = self._unchecked[-1]
            data = await self._own.read(number, from_disk=True)
            if number in self.files and await self._target.read(number) != data:
                self._send_again(number)
            self._unchecked.pop()
            if len(self.files) == len(self._log.files()):  # no write will end an earlier failure
                self._failure = None
            if not self._order.is_check_urgent:
                async with self._traffic.check_turn:
                    await asyncio.sleep(len(data) / _CHECKED_BYTES_PER_S)
