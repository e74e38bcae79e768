"""Runs the leader's background tasks for saved data."""

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from prism_control.calls.context import ApiContext
from prism_control.data.collector import Collector
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.archiver import ArchiveDelays, Archiver
from prism_control.data.histories.log_keeper import LogKeeper
from prism_control.data.histories.recoveries import Recoveries
from prism_control.data.replicator import Replicator
from prism_control.data.saved_copies import SavedCopies
from prism_control.metrics import LeaderMetrics

#: Interval between checks whether this member is the leader.
_INTERVAL_S: Final = 0.25


class CatalogueKeeper:
    """Reconciles the data on the nodes with the catalogue while this member is the leader.

    Args:
        api: This control node.
        copies: Permits nodes to read the objects that they are told to fetch.
        short_nodes: Returns the ids of the nodes that have a shortage.
        metrics: Metrics of the leader.
        delays: When histories are archived, and when their space is freed.
    """

    def __init__(
        self,
        api: ApiContext,
        copies: CopyTable,
        short_nodes: Callable[[], Collection[str]],
        metrics: LeaderMetrics,
        delays: ArchiveDelays,
    ) -> None:
        self._api = api
        self._copies = copies
        self._short_nodes = short_nodes
        self._metrics = metrics
        self._delays = delays

    async def run(self) -> None:
        """Do this work whenever this member is the leader, until cancelled."""
        while True:
            if self._api.forwarder.leads:
                await self._lead()
            await asyncio.sleep(_INTERVAL_S)

    async def _lead(self) -> None:
        api = self._api
        replicator = Replicator(api, self._copies, self._short_nodes, self._metrics)
        async with asyncio.TaskGroup() as group:
            is_replicating = replicator.is_replicating
            duties = (
                replicator,
                Collector(api, is_replicating),
                SavedCopies(api),
                LogKeeper(api, self._short_nodes, self._metrics),
                Recoveries(api, self._copies.pulling),
                Archiver(api, self._short_nodes, self._delays),
            )
            tasks = [group.create_task(each.run()) for each in duties]
            while api.forwarder.leads:  # noqa: ASYNC110 - no event signals the loss of leadership
                await asyncio.sleep(_INTERVAL_S)
            for task in tasks:
                task.cancel()
        self._metrics.copies_missing.set(0)
        self._metrics.history_lag.set(0)
        self._metrics.logs_without_store.set(0)
