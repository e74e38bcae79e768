"""The leader's task that moves finished histories to the archive, and frees their space later.

See docs/adr/0230. Each commit checks its own conditions, so a job may be late or repeated.

The leader reads a new part back, through another node if there is one, before it commits the part.
Parts are never merged, because each merge would leave old files that backups hold. A log from which
a sandbox may still be restored is never compacted.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from prism_contract.backoff import backoff_delay
from prism_contract.errors import PrismError
from prism_contract.image_names import project_of_owner
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_control.archive import parts
from prism_control.calls.context import ApiContext, commit
from prism_control.data.histories import readers
from prism_control.data.histories.drafts import Drafts
from prism_control.data.histories.episodes import encoded, episode_of, streams_of
from prism_control.state import archive_commands as commands
from prism_control.state.archive import PART_HISTORIES_MAX, PartRow
from prism_control.state.histories import HISTORIES_BYTES_MAX, HistoryRow
from prism_control.state.logs import LogRow
from prism_control.state.specs import Spec
from prism_daemon_base.bitmaps import has_bit
from prism_daemon_base.fairness import SharedSlots

logger = logging.getLogger(__name__)

#: Time between two checks for finished rows.
_INTERVAL_S: Final = 0.5
#: The longest time between two scans of all logs.
_CLEANUP_INTERVAL_S: Final = 30.0
#: Pause after the first failure of a job. It doubles with each further failure.
_RETRY_MIN_S: Final = 1.0
#: The longest pause of a failing job. From then on, its failures are no longer logged.
_RETRY_MAX_S: Final = 60.0
#: Maximum memory of the rows of a part. The leader writes a part when rows for two are waiting, so
#: most rewards arrive while their history still has a row.
_ROWS_BYTES_MAX: Final = 8 * MIB
#: Maximum streams of these rows. Each has a summary of up to 14 kB.
_STREAMS_MAX: Final = 2 * PART_HISTORIES_MAX
#: Failed reads before a history is archived without its steps, or an expired part is removed.
#: Age is not enough: a late score brings an old history back, and a new leader finds old parts.
_READS_MIN: Final = 10
#: Jobs of each kind that run at the same time. One owner gets half of them.
_JOBS_MAX: Final = 8
#: Jobs of each kind that one cleanup queues. The others are left to a later cleanup.
_WAITING_MAX: Final = 256
#: Maximum items in a command that removes histories or logs.
_ITEMS_MAX: Final = 256
_NO_SPEC: Final = Spec("", 0, 0, 0, 0)


class ArchiveDelays(NamedTuple):
    """The flags --archive-delay and --cleanup-delay of prismd."""

    archive_s: float
    cleanup_s: float


class Archiver:
    """Each new leader creates one. `short_nodes` returns the ids of the nodes with a shortage."""

    def __init__(
        self, api: ApiContext, short_nodes: Callable[[], Collection[str]], delays: ArchiveDelays
    ) -> None:
        self._api = api
        self._drafts = Drafts(api, short_nodes)
        self._delays = delays
        self._cleanup_ms = int(1000 * delays.cleanup_s)
        self._group = asyncio.TaskGroup()
        self._turns = {it: SharedSlots(_JOBS_MAX) for it in ("archive", "expire", "compact")}
        #: The kind and the subject of each job that runs.
        self._jobs = set[tuple[str, str]]()
        #: By kind and subject: how often each job has failed in a row.
        self._failures = dict[tuple[str, str], int]()
        #: By owner: the loop time since which it has finished rows.
        self._waiting_since_s: dict[str, float] = {}
        #: By id: the loop time until which a history stays, because its steps cannot be read.
        self._postponed: dict[str, float] = {}
        #: By the id of a history or of an expired part: how often it could not be read.
        self._failed_reads: dict[str, int] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        loop = asyncio.get_running_loop()
        cleanup_at_s = 0.0
        async with self._group:
            while True:
                for owner in self._due_owners(loop.time()):
                    self._start("archive", owner, owner, partial(self._archive, owner))
                if loop.time() >= cleanup_at_s:
                    cleanup_at_s = loop.time() + min(_CLEANUP_INTERVAL_S, self._delays.cleanup_s)
                    self._clean_up(self._api.expiry_time_ms())
                await asyncio.sleep(_INTERVAL_S)

    def _start(self, kind: str, key: str, owner: str, job: Callable[[], Awaitable[object]]) -> None:
        async def run() -> None:
            try:
                async with self._turns[kind].turn(owner):
                    await job()
                self._failures.pop((kind, key), None)
            except PrismError as error:
                failures = self._failures.get((kind, key), 0)
                self._failures[kind, key] = failures + 1
                pause_s = backoff_delay(failures, _RETRY_MIN_S, _RETRY_MAX_S)
                if pause_s < _RETRY_MAX_S:
                    logger.warning("cannot %s histories: %s", kind, error, extra={"subject": key})
                await asyncio.sleep(pause_s)
            self._jobs.remove((kind, key))

        if (kind, key) not in self._jobs:
            self._jobs.add((kind, key))
            self._group.create_task(run())

    # ── from rows to parts ──

    def _due_owners(self, now_s: float) -> list[str]:
        histories = self._api.machine().histories
        since_s = self._waiting_since_s
        self._waiting_since_s = {it: since_s.get(it, now_s) for it in histories.finished}
        self._postponed = {key: end_s for key, end_s in self._postponed.items() if end_s > now_s}
        share_bytes = HISTORIES_BYTES_MAX // 16 // max(1, len(histories.finished))
        due = []
        for owner, rows in histories.finished.items():
            postponed = [rows[it] for it in rows.keys() & self._postponed.keys()]
            size_bytes = histories.finished_bytes[owner] - sum(it.row_bytes for it in postponed)
            if len(rows) > len(postponed) and (
                len(rows) - len(postponed) >= 2 * PART_HISTORIES_MAX
                or size_bytes >= min(2 * _ROWS_BYTES_MAX, share_bytes)
                or now_s >= self._waiting_since_s[owner] + self._delays.archive_s
            ):
                due.append(owner)
        return due

    async def _archive(self, owner: str) -> None:
        api = self._api
        node = self._drafts.choose_writer()
        finished = api.machine().histories.finished.get(owner, {}).values()
        rows = _rows_for_part(it for it in finished if it.id not in self._postponed)
        is_all = len(rows) + len(self._postponed) >= len(finished)
        if not (episodes := await self._read_episodes(rows)):
            return
        data = await run_in_thread(parts.encode_part, episodes)
        while len(data) > parts.PART_BYTES_MAX and len(episodes) > 1:
            episodes = episodes[: len(episodes) // 2]
            is_all = False
            data = await run_in_thread(parts.encode_part, episodes)
        digest = parts.digest_of(data)
        items = tuple((it.row.id, it.row.version, len(it.row.pins)) for it in episodes)
        async with self._drafts.written(node, owner, data) as (log, witnesses):
            await readers.read_part(api, log.id, digest, witnesses)
            await commit(api, commands.AddPart(log.id, digest, items), 32 * len(items))
        if is_all:
            self._waiting_since_s.pop(owner, None)

    async def _read_episodes(self, rows: Sequence[HistoryRow]) -> list[parts.Episode]:
        """Return the episodes whose steps are known, or have been unreachable for too long."""
        found = await readers.summarize(self._api, streams_of(rows), with_paths=True)
        machine = self._api.machine()
        old_ms = self._api.expiry_time_ms() - self._cleanup_ms
        again_s = asyncio.get_running_loop().time() + self._delays.cleanup_s / 60
        ready = []
        for row in rows:
            failures = self._failed_reads.get(row.id, 0)
            may_wait = row.end_ms > old_ms or failures < _READS_MIN
            if may_wait and any(found[it].problem for it in row.streams):
                self._postponed[row.id] = again_s
                self._failed_reads[row.id] = failures + 1
            else:
                ready.append(machine.histories.as_archived(row))
        for summary in found.values():
            summary.unsent_steps = summary.unsent_ms = 0
        summaries = encoded(found)
        return await run_in_thread(lambda: [episode_of(machine, it, summaries) for it in ready])

    # ── freeing space ──

    def _clean_up(self, now_ms: int) -> None:
        histories = self._api.machine().histories
        before_ms = now_ms - self._cleanup_ms
        logs = histories.logs.rows
        archive = histories.archive
        self._failures = {
            (kind, key): it
            for (kind, key), it in self._failures.items()
            if key in logs or key in histories.finished
        }
        self._failed_reads = {
            key: count
            for key, count in self._failed_reads.items()
            if key in histories.rows or key in archive.parts
        }
        expired = (it for it in archive.parts.values() if it.next_expire_ms <= now_ms)
        due = (
            it for it in expired if it.next_expire_ms < before_ms or logs[it.id].expire_ms <= now_ms
        )
        for part in sorted(due, key=lambda it: ("expire", it.id) in self._failures)[:_WAITING_MAX]:
            self._start("expire", part.id, part.owner, partial(self._expire, part))
        garbage = [it for it in logs.values() if it.garbage_ms]
        retired_bytes = Counter[str]()
        for log in garbage:
            if not log.is_in_use:
                retired_bytes[log.owner] += log.size_bytes
        garbage = [it for it in garbage if self._may_compact(it, retired_bytes[it.owner], now_ms)]
        garbage.sort(key=lambda it: ("compact", it.id) in self._failures)
        for log in garbage[:_WAITING_MAX]:
            self._start("compact", log.id, log.owner, partial(self._compact, log.id))
        # A part is read first, if that is possible, because other histories may share its logs.
        unneeded = (
            it.id
            for it in logs.values()
            if it.expire_ms < before_ms and histories.may_release(it, before_ms)
            if it.id not in archive.parts or self._failed_reads.get(it.id, 0) >= _READS_MIN
            if it.id not in self._drafts.active
        )
        command = commands.ExpireArchive(before_ms, tuple(islice(unneeded, _ITEMS_MAX)))
        if command.log_ids or any(it.expire_ms < before_ms for it in archive.pins.values()):
            self._start("expire", "", "", partial(commit, self._api, command, 32 * _ITEMS_MAX))

    def _may_compact(self, log: LogRow, retired_bytes: int, now_ms: int) -> bool:
        machine = self._api.machine()
        if not log.is_compactable or machine.histories.is_recoverable_from(log):
            return False
        if log.expire_ms < now_ms and not machine.histories.has_rows_in(log):
            return False  # all of it goes soon
        project = machine.project(project_of_owner(log.owner))
        quota_bytes = project.quota.snapshot_bytes if project else 0
        # Replaced logs do not count for the quota, so a project must not be able to pile them up.
        is_short = (
            retired_bytes < quota_bytes < 2 * machine.histories.logs.complete_bytes[log.owner]
        )
        # While the histories of a log expire one after the other, a copy would be wasted.
        is_expiring = now_ms <= log.expire_ms < now_ms + self._cleanup_ms
        return (is_short and not is_expiring) or log.garbage_ms + self._cleanup_ms < now_ms

    async def _expire(self, part: PartRow) -> None:
        try:
            data = await readers.read_part(self._api, part.id, part.digest)
            remaining = await run_in_thread(_remaining, part, data)
        except PrismError:
            self._failed_reads[part.id] = self._failed_reads.get(part.id, 0) + 1
            raise
        self._failed_reads.pop(part.id, None)
        now_ms = self._api.expiry_time_ms()
        expired = [it for it in remaining if it.row.expire_ms <= now_ms]
        for start in range(0, len(expired) or 1, _ITEMS_MAX):
            items = tuple(expired[start : start + _ITEMS_MAX])
            next_ms = next((it.row.expire_ms for it in remaining[start + len(items) :]), now_ms)
            command = commands.RemoveHistories((), items, part.id, next_ms)
            await commit(self._api, command, 512 * len(items))

    async def _compact(self, log_id: str) -> None:
        api = self._api
        if (source := api.machine().histories.logs.rows.get(log_id)) and source.is_compactable:
            source = replace(source, removed=api.machine().histories.logs.garbage_of(source))
            node = self._drafts.choose_writer(
                source, is_retry=("compact", log_id) in self._failures
            )
            async with self._drafts.written(node, source.owner, source) as (log, witnesses):
                measure = partial(readers.summarize_on, api, log=log, streams=())
                await readers.ask_readers(api.machine(), log, measure, witnesses)
                await commit(api, commands.ReplaceLog(log.id, source.id, source.removed), 512)


def _rows_for_part(rows: Iterable[HistoryRow]) -> list[HistoryRow]:
    chosen = []
    size_bytes = 0
    streams = 0
    for row in islice(rows, PART_HISTORIES_MAX):
        chosen.append(row)
        size_bytes += row.row_bytes
        streams += len(row.streams)
        if size_bytes > _ROWS_BYTES_MAX or streams > _STREAMS_MAX:
            break
    return chosen


def _remaining(part: PartRow, data: bytes) -> list[commands.Archived]:
    """Return the histories of a part in the order of their expiry, with what a removal needs."""
    rows = (parts.decode_episode(it).row for it in parts.split_part(data))
    remaining = (
        commands.Archived(part.id, at, replace(row, spec=_NO_SPEC, scores=(), metadata=()))
        for at, row in enumerate(rows)
        if not has_bit(part.removed, at)
    )
    return sorted(remaining, key=lambda it: it.row.expire_ms)
