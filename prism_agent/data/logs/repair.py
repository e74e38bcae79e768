"""Reads whole files of a node's replica, and replaces the damaged ones from any good copy.

A replica that lacks a segment before its last one, or a confirmed pack, is damaged, and never
counts as a shorter log. If all replicas answer and none has a good copy, the writer signs what is
left of the file, so that the log can be sent again. Footers record each such loss, and the next
step of each sandbox stores all its changed files again.

If a restarted writer lacks a segment that no replica has, it cannot open the log, and the sandboxes
that wrote to it get no more steps.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Sequence
from typing import Final

from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import damaged, is_authentic, is_pack, name_of
from prism_agent.data.logs.targets import Target, in_store, on_disk
from prism_contract.errors import PrismError
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: Damage is reported if it lasts this long. Before that, a target may just lack its order.
_REPORTED_AFTER_S: Final = 5.0
#: Stands for damage that is not that of one file.
WHOLE_LOG: Final = -1


class Repairer:
    """Repairs this node's replica of a log. Methods raise a PrismError or an OSError."""

    def __init__(self, log: LogReader, replica: LocalReplica, targets: Sequence[Target]) -> None:
        self.log = log
        self.replica = replica
        self._targets = targets
        self._lock = asyncio.Lock()
        #: By the number of a file that is not repaired yet: the monotonic time when it was found.
        self._damaged: dict[int, float] = {}
        #: Whether all replicas have answered, and some part of the log is in none of them.
        self.lacks_good_copy = False

    @property
    def has_failed(self) -> bool:
        """Whether the replica has damage that could not be repaired."""
        return any(time.monotonic() > it + _REPORTED_AFTER_S for it in self._damaged.values())

    def report(self, number: int) -> None:
        """Record that a file, or the `WHOLE_LOG`, is damaged."""
        if number not in self._damaged:
            self._damaged[number] = time.monotonic()
            logger.warning("a log is damaged", extra={"log": self.log.id, "file": number})

    async def is_authentic(self, number: int, data: bytes) -> bool:
        """Return whether the writer has signed this file."""
        return await on_disk(number, is_authentic, data, self.log.id, number, self.log.key)

    async def read(self, number: int, *, from_disk: bool = False) -> bytes:
        """Return a good copy of a file, which the replica then has too."""
        try:
            data = await self._read_own(number, from_disk=from_disk)
        except OSError:
            self.report(number)  # the file may be good, so it is not replaced or given up
            raise
        if not data:
            self.report(number)
            async with self._lock:
                data = await self._read_own(number) or await self._repair(number)
        self._damaged.pop(number, None)
        return data

    async def _read_own(self, number: int, *, from_disk: bool = False) -> bytes:
        def read() -> bytes:
            data = self.replica.read_file(number, from_disk=from_disk)
            return data if is_authentic(data, self.log.id, number, self.log.key) else b""

        return await (in_store if self.replica.is_freed(number) else on_disk)(number, read)

    async def _repair(self, number: int) -> bytes:
        silent = []
        for target in self._targets:
            try:
                data = await target.read(number)
            except (PrismError, OSError):
                silent.append(target.name)
                continue
            if await self.is_authentic(number, data):
                await on_disk(number, self.replica.write, number, data)
                return data
        if silent:  # unreachable does not mean gone
            raise damaged(f"only {silent[0]} may have {name_of(number)}, and does not answer")
        if not isinstance(self.log, LogWriter):
            self.lacks_good_copy = True
            raise damaged(f"no replica has a good copy of {name_of(number)}")
        logger.error("steps have lost data", extra={"log": self.log.id, "file": number})
        return await on_disk(number, self.log.give_up, number)

    async def restore_missing(self) -> None:
        """Get the files back that have vanished from the disk, or were cut short."""
        wanted = self.log.files()
        found = await run_in_thread(self.replica.sizes)
        for number in (it for it, size in wanted.items() if found.get(it, 0) < size):
            await self.read(number)

    async def check(self) -> None:
        """Read all files of a replica that has no other one to compare them with."""
        for number in self.log.files():
            await self.read(number, from_disk=True)

    async def restore_all(self) -> bool:
        """Get each file that some replica has, because the log's index cannot be read.

        Returns whether all replicas have answered.
        """
        self.report(WHOLE_LOG)
        numbers = {*await run_in_thread(self.replica.sizes)}
        answers = 0
        for target in self._targets:
            with contextlib.suppress(PrismError, OSError):
                numbers.update(await target.sizes())
                answers += 1
        # From the end, so that a half restored replica has a hole, and is not a shorter log.
        for number in sorted(numbers, reverse=True):
            try:
                await self.read(number)
            except OSError:
                if not is_pack(number):  # a writer opens its log even if it lacks a pack
                    raise
        return answers == len(self._targets)
