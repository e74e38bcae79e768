"""The task of each control node that keeps its index in line with the archive (docs/adr/0230)."""

import asyncio
import logging
from typing import Final

from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_control.archive.parts import content_bytes_of
from prism_control.archive.protocol import Update
from prism_control.calls.context import ApiContext
from prism_control.data.histories.readers import read_part
from prism_control.state.archive import PartRow

logger = logging.getLogger(__name__)

#: Time between two checks of the state for changed parts.
_INTERVAL_S: Final = 0.25
#: Pause before unreadable parts are tried again. It grows with their number.
_RETRY_S: Final = 2.0
#: Parts that are read and added at once. Queries wait while they are added.
_PARTS_MAX: Final = 8
#: Content of the parts that are added at once, so that queries wait for about a second.
_CONTENT_BYTES_MAX: Final = 24 * MIB


class Indexer:
    """Fetches the parts that the index lacks, the latest first, and drops the removed ones."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        self._index = api.index
        self._problem = ""
        #: By the id of a missing part: how often the index has failed to add it.
        self._failures: dict[str, int] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._index.run())
            done: tuple[object, object] = None, None
            while True:
                await asyncio.sleep(_INTERVAL_S)
                version = self._api.machine().histories.archive.version
                parts = self._index.parts
                if version is not done[0] or parts is not done[1]:
                    if await self._try_update(is_first=done[0] is None):
                        done = version, parts
                    else:
                        await asyncio.sleep(_RETRY_S * (1 + len(self._index.unreadable) / 500))

    async def _try_update(self, *, is_first: bool) -> bool:
        """Update the index. Return False if something has failed."""
        index = self._index
        has_all = True
        try:
            if is_first and not index.parts and index.directory.exists():
                # A state that is still catching up lacks parts that the index should keep.
                await self._api.read_barrier()
                await index.update(Update())
            histories = self._api.machine().histories
            wanted = histories.archive.parts
            version = histories.archive.version
            logs = histories.logs.rows
            missing = [it for it in reversed(wanted.values()) if it.id not in index.parts]
            index.unreadable &= {it.id for it in missing}
            # A running query may still need a part whose log is retired.
            unwanted = index.parts.difference(wanted)
            if dropped := [it for it in unwanted if it not in logs or not logs[it].holders]:
                await index.update(Update(dropped=sorted(dropped)))
            self._failures = {it.id: self._failures.get(it.id, 0) for it in missing}
            missing.sort(key=lambda it: (self._failures[it.id], it.id in index.unreadable))
            for start in range(0, len(missing), _PARTS_MAX):
                read = await asyncio.gather(*map(self._read, missing[start : start + _PARTS_MAX]))
                has_all &= all(read)
                if added := [it for it in read if it is not None]:
                    await self._add(added)
                    if histories.archive.version is not version:
                        return True  # the new parts come first
        except PrismError as error:
            self._log(error)
            return False
        if has_all:
            self._problem = ""
        return has_all

    async def _add(self, added: list[tuple[PartRow, bytes]]) -> None:
        """Add parts; one by one if they are large or have failed, so that none blocks others."""
        is_large = sum(content_bytes_of(data) for _, data in added) > _CONTENT_BYTES_MAX
        has_failed = any(self._failures[row.id] for row, _ in added)
        for batch in [[it] for it in added] if is_large or has_failed else [added]:
            try:
                await self._index.update(Update(batch))
            except PrismError:
                for row, _ in batch:
                    self._failures[row.id] += 1
                raise

    async def _read(self, part: PartRow) -> tuple[PartRow, bytes] | None:
        try:
            data = await read_part(self._api, part.id, part.digest)
        except PrismError as error:
            if part.id not in self._index.unreadable:
                self._log(error)
            self._index.unreadable.add(part.id)
            self._index.changed.notify()
            return None
        if part.id in self._index.unreadable:  # a node is back, which may have the others too
            self._index.unreadable.clear()
        return part, data

    def _log(self, error: PrismError) -> None:
        if error.message != self._problem:
            logger.warning("cannot index archived histories: %s", error.message)
        self._problem = error.message
