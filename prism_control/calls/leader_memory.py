"""The leader's in-memory state about saved data. A new leader can start without it."""

import asyncio
import secrets
from collections.abc import Iterable, Mapping

from prism_control.scheduler.moves import MovePlanner
from prism_control.scheduler.replicas import ReplicaPlanner


class LeaderMemory:
    """The saves in progress, and hints that wake the leader's background tasks early."""

    def __init__(self) -> None:
        #: The id of the series of this process's leases. It is random, so a restored state never
        #: repeats the id of an object.
        self.series = secrets.token_hex(6)
        #: The `Lease.holder` of each save in progress.
        self.holders: set[str] = set()
        #: References of the objects that were committed since the planner's last pass.
        self.new_rows: set[str] = set()
        self.has_new_rows = asyncio.Event()
        #: Set when a call may have left garbage for the collector.
        self.has_garbage = asyncio.Event()
        #: By the reference of a step's snapshot that was used again: its new expiry, in Unix ms.
        self.renewed_steps: dict[str, int] = {}
        #: Chooses the moves of volumes and stopped sandboxes, and knows why some have failed.
        self.moves = MovePlanner()
        #: By owner: the size of its logs, also of the open ones, at the last pass of `LogKeeper`.
        self.log_bytes: Mapping[str, int] = {}
        #: Knows which replicas of objects are missing.
        self.replicas = ReplicaPlanner()
        #: By the id of a finished log that has no second replica: since when, in loop time.
        self.single_logs: dict[str, float] = {}
        #: The ids of the nodes that have logs to send, but have long not answered `LogKeeper`.
        self.silent_writers: set[str] = set()
        #: The ids of the logs that recoveries could not read since the last pass of `LogKeeper`.
        self.doubted_logs: set[str] = set()
        #: The ids of the logs in which the last check has found data without any good copy.
        self.logs_with_lost_data: set[str] = set()

    def mark_for_replication(self, references: Iterable[str]) -> None:
        """Wake the replica planner to examine new objects now."""
        self.new_rows.update(references)
        self.has_new_rows.set()
