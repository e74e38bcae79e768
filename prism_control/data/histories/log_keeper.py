"""The leader's task that tells nodes where to send their logs (docs/adr/0200).

Its work depends on the number of nodes and open logs, not on the number of steps. The pure module
`scheduler.logs` decides where replicas are.
"""

import asyncio
import contextlib
import hmac
import itertools
import logging
import secrets
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace
from prism.agent.v1 import steps_pb2

from prism_contract.errors import PrismError
from prism_contract.image_names import project_of_owner
from prism_control.calls.agent_calls import AGENT_TIMEOUT_S, call_agent, call_options, ready_nodes
from prism_control.calls.context import ApiContext, commit
from prism_control.data import records
from prism_control.data.copies.sources import find_by_digest
from prism_control.data.histories.log_checks import LogChecks
from prism_control.data.histories.readers import ask_readers, steps_of, summarize_on
from prism_control.data.quota import stored_amounts
from prism_control.encoding.logs import peer_proto
from prism_control.encoding.rows import sanitize_agent_text
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.logs import LogPlanner, Progress
from prism_control.state.failure_domains import domain_of
from prism_control.state.logs import STORE, ChangeLog, LogRow, PinLogImage, PulledImage, rank_for
from prism_control.state.nodes import NodeRow, NodeState, object_store_of
from prism_control.state.objects import Kind, SavedRow
from prism_daemon_base.objects import object_reference

logger = logging.getLogger(__name__)

#: Time until the next pass, if nothing wakes the keeper earlier.
_INTERVAL_S: Final = 0.5
#: The shortest time between two passes, so that a burst of events shares one pass.
_PAUSE_S: Final = 0.05
#: How often a node is asked about its open logs.
_POLL_S: Final = 5.0
#: A longer lag is shown to users, and a node that causes it is replaced.
_LAG_MS_MAX: Final = 10_000
#: How long a node that has caused a lag is avoided as the place of a replica.
_AVOIDED_S: Final = 30.0
#: Commands that one pass proposes, and unchecked logs that it takes on. This keeps a pass short.
_CHANGES_MAX: Final = 500
#: Replicas that one call tells an agent to remove.
_REMOVALS_MAX: Final = 100
#: Finished logs that are copied at the same time. Further copies are deferred. The logs for which
#: answers wait have a limit of their own, with the same value.
_COPIES_MAX: Final = 32
#: A copy that only moves replicas apart begins while fewer copies run. A new zone concerns all
#: logs, and they must not delay those that have a single replica.
_WIDENED_MAX: Final = 8


@dataclass(slots=True)
class _Orders:
    """What one node must do: the logs that it receives and sends, and the replicas to remove."""

    received: list[LogRow] = field(default_factory=list)
    sent: list[LogRow] = field(default_factory=list)
    removals: list[tuple[LogRow, str]] = field(default_factory=list)


@dataclass(slots=True)
class _News:
    """What nodes have said about a log since the last pass, and the log's row at that time."""

    log: LogRow
    status: steps_pb2.LogStatus | None = None
    #: Whether nobody can add to what `status` describes.
    is_final: bool = False
    removed: list[str] = field(default_factory=list)


class LogKeeper:
    """Keeps the replicas of logs in line with the plan. Each new leader creates a new one.

    Args:
        api: This control node.
        short_nodes: Returns the ids of the nodes that have a shortage.
        metrics: Metrics of the leader.
    """

    def __init__(
        self, api: ApiContext, short_nodes: Callable[[], Collection[str]], metrics: LeaderMetrics
    ) -> None:
        self._api = api
        self._short_nodes = short_nodes
        self._metrics = metrics
        self._wake = asyncio.Event()
        self._group = asyncio.TaskGroup()
        #: The ids of the logs for the next pass.
        self._watched = set[str]()
        #: The ids of the logs for one of the next passes. Each pass takes the first
        #: `_CHANGES_MAX`, so that logs that are put back cannot keep the others waiting.
        self._unchecked = dict.fromkeys(api.machine().histories.logs.rows)
        #: The ids of the logs that lack a replica until some node changes.
        self._stuck: set[str] = set()
        #: The ids of the logs that wait for their turn to get a farther replica, the next first.
        self._crowded: dict[str, None] = {}
        #: The role of each node at the last pass.
        self._roles: set[tuple[object, ...]] = set()
        self._news: dict[str, _News] = {}
        #: By the id of a log, then by place: the loop time until which the place is avoided.
        self._avoided: dict[str, dict[str, float]] = {}
        #: By node id: a summary of the orders that the node has, and until when that is enough.
        self._delivered: dict[str, tuple[object, float]] = {}
        #: By the id of an incomplete log: its size, as a node has last reported it.
        self._open_bytes: dict[str, int] = {}
        #: The keys of the jobs that `_start` runs now.
        self._jobs: set[object] = set()
        #: By the id of a node with logs to send: the loop time of the first call that it has not
        #: answered with the status of each log that it writes.
        self._unanswered: dict[str, float] = {}
        #: The ids of the logs with `LogOrder.holds_answers`, and of the logs that they wait for.
        self._held = set[str]()
        self._awaited = set[str]()
        self._checks = LogChecks()
        self._sequence = itertools.count()
        #: Makes the secrets of orders.
        self._key = secrets.token_hex(16).encode()
        api.memory.single_logs = {}

    async def run(self) -> None:
        """Work until cancelled."""
        async with self._group:
            self._group.create_task(self._notice_new_logs())
            while True:
                self._wake.clear()
                if self._api.machine().histories.logs.rows:
                    await self._plan()
                    self._count_bytes()
                    self._send_orders()
                else:
                    self._count_bytes()
                    self._unanswered.clear()
                self._report_lag()
                await asyncio.sleep(_PAUSE_S)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await self._wake.wait()

    def _report_lag(self) -> None:
        """A node that gets no orders sends nothing, and reports no lag. So its silence counts."""
        logs = self._api.machine().histories.logs
        now_s = asyncio.get_running_loop().time()
        ages_s = {key: now_s - it for key, it in self._unanswered.items()}
        silent = {key: it for key, it in ages_s.items() if 1000 * it > _LAG_MS_MAX}
        self._api.memory.silent_writers = set(silent)
        since_ms = (logs.rows[it].lag_since_ms for it in logs.lagging)
        lags_s = (time.time_ns() / 1e9 - it / 1000 for it in since_ms if it)
        self._metrics.history_lag.set(max((0, *lags_s, *silent.values())))
        busy = map(logs.rows.__getitem__, logs.busy)
        self._metrics.logs_without_store.set(len([*filter(self._lacks_store, busy)]))

    def _lacks_store(self, log: LogRow) -> bool:
        """Return whether the store fails. That causes no lag once a node has taken its place."""
        is_failing = bool(log.lag_since_ms) and STORE + log.store in self._avoided.get(log.id, ())
        return is_failing or STORE + log.store in log.behind

    async def _notice_new_logs(self) -> None:
        while True:
            count = len(self._api.machine().histories.logs.busy)
            await self._api.changed.wait()
            if len(self._api.machine().histories.logs.busy) > count:
                self._wake.set()

    def _start(self, key: object, job: Callable[[], Awaitable[None]], pause_s: float) -> None:
        """Run a job, unless one with this key runs or has ended less than `pause_s` ago."""

        async def run() -> None:
            try:
                await job()
            except PrismError as error:
                logger.debug("a job for logs has failed: %s: %s", key, error)
            await asyncio.sleep(pause_s)
            self._jobs.remove(key)

        if key not in self._jobs:
            self._jobs.add(key)
            self._group.create_task(run())

    # ── changes of the state ──

    async def _plan(self) -> None:
        machine = self._api.machine()
        now_s = asyncio.get_running_loop().time()
        logs = machine.histories.logs
        now_ms = self._api.clock.now_ms()
        planner = LogPlanner(machine, self._api.copies_wanted, self._short_nodes())
        self._watch_changed_nodes(planner)
        self._avoided = {
            key: left
            for key, places in self._avoided.items()
            if (left := {place: end_s for place, end_s in places.items() if end_s > now_s})
        }
        news = self._news
        self._news = {}
        changes: list[tuple[ChangeLog, int]] = []
        copied = {it for it in logs.busy if logs.rows[it].is_complete and logs.rows[it].joining}
        copies = len(copied)
        awaited_copies = len(copied & self._awaited)
        for log_id in [*itertools.islice(self._unchecked, _CHANGES_MAX)]:
            del self._unchecked[log_id]
            self._watched.add(log_id)
        self._watch_crowded(_WIDENED_MAX - copies)
        self._checks.begin_routine(planner, logs.rows, now_ms)
        memory = self._api.memory
        for log in filter(None, map(logs.rows.get, memory.doubted_logs)):
            self._checks.begin_for_recovery(planner, log, now_ms)
        memory.doubted_logs = set()
        memory.logs_with_lost_data = {it for it in memory.logs_with_lost_data if it in logs.rows}
        self._watched.update(self._checks.running)
        watched = sorted(self._watched | logs.busy | self._awaited)
        self._watched = set()
        for log in filter(None, map(logs.rows.get, watched)):
            known, progress = self._apply_news(planner, log, news.get(log.id))
            avoided = self._avoided.get(log.id, ())
            is_crowded = log.is_complete and planner.is_crowded(log, avoided)
            if is_crowded:
                may_copy = copies < _WIDENED_MAX
            else:
                may_copy = copies < _COPIES_MAX or bool(log.joining) or not log.is_complete
            if log.is_complete and log.id in self._awaited:
                may_copy |= awaited_copies < _COPIES_MAX
                progress = progress._replace(is_awaited=True)
            new = planner.plan(known, progress, avoided, now_ms, may_copy=may_copy)
            if log.is_complete and new.joining and not log.joining:
                copies += 1
                awaited_copies += log.id in self._awaited
            if new != log:
                changes.append((ChangeLog.to(new), 512))
            if is_crowded and not (may_copy or new.joining):
                self._crowded[log.id] = None
            is_deferred = not (may_copy or is_crowded) and planner.has_next_place(new, avoided)
            if is_deferred or not self._checks.begin_for_drain(planner, new, now_ms):
                self._unchecked[log.id] = None
            elif new != log or log.id in logs.busy or avoided or planner.is_recent(log, now_ms):
                self._watched.add(log.id)
            elif not planner.is_settled(log):
                self._stuck.add(log.id)
            since_s = self._api.memory.single_logs.pop(log.id, now_s)
            if planner.is_single(log):
                self._api.memory.single_logs[log.id] = since_s
        if changes:
            with contextlib.suppress(PrismError):  # a later pass finds these changes again
                await self._api.submit_all(changes[:_CHANGES_MAX])

    def _watch_crowded(self, count: int) -> None:
        rows = self._api.machine().histories.logs.rows
        if len(self._crowded) > 2 * len(rows):
            self._crowded = {it: None for it in self._crowded if it in rows}
        for log_id in [*itertools.islice(self._crowded, max(0, count))]:
            del self._crowded[log_id]
            self._watched.add(log_id)

    def _watch_changed_nodes(self, planner: LogPlanner) -> None:
        machine = self._api.machine()
        roles = planner.roles
        # A new zone or a second machine is a better place for the logs of all nodes.
        zones = frozenset(it.zone for it in roles.receiver_domains)
        machines = frozenset(it.machine for it in roles.receiver_domains)
        domains = zones, machines if len(machines) == 1 else None
        common = frozenset(roles.stores), roles.staying <= roles.grouped, domains
        sets = roles.staying, roles.idle, {it.id for it in roles.receivers}
        latest: set[tuple[object, ...]] = {
            (it.id, it.state, domain_of(it), common, *(it.id in each for each in sets))
            for it in machine.nodes()
        }
        if latest != self._roles:
            self._unchecked.update(dict.fromkeys(sorted(self._stuck)))
            self._stuck.clear()
        elif len(self._stuck) > 2 * len(machine.histories.logs.rows):
            self._stuck.intersection_update(machine.histories.logs.rows)
        for node_id in sorted({str(it[0]) for it in latest ^ self._roles}):
            self._unchecked.update((it.id, None) for it in machine.histories.logs.held_by(node_id))
        self._roles = latest

    def _apply_news(
        self, planner: LogPlanner, log: LogRow, news: _News | None
    ) -> tuple[LogRow, Progress]:
        writer = self._api.machine().node(log.writer)
        if log.problem and (writer is None or writer.state is NodeState.LOST):
            log = replace(log, problem="", lag_since_ms=0)
        if news is None or news.log.epoch != log.epoch:
            return log, Progress()
        log = replace(log, stale=tuple(it for it in log.stale if it not in news.removed))
        if news.status is not None and news.status.epoch == log.epoch:
            log = self._checks.with_result(log, news.status)
        if (status := news.status) is None or not _describes(status, log):
            return log, Progress()
        others = [it for it in log.places if it != log.writer]
        if others and all(it in status.targets and status.targets[it].segments for it in others):
            log = replace(log, size_bytes=max(1, log.size_bytes))
        failed = {key: it.problem for key, it in sorted(status.targets.items()) if it.problem}
        caught_up = [key for key, it in status.targets.items() if it.has_caught_up]
        avoided = self._avoided.setdefault(log.id, {})
        for place in set(log.optional).intersection(caught_up):
            avoided.pop(place, None)
        if status.lag_ms > _LAG_MS_MAX:
            end_s = asyncio.get_running_loop().time() + _AVOIDED_S
            avoided.update((it, end_s) for it in log.places if it in failed)
        problem = _lag_reason(planner, log, status, failed)
        if log.writer in planner.roles.sources and not log.is_complete:
            log = _with_problem(log, problem, status)
        is_complete = status.is_complete and news.is_final and news.log.streams == log.streams
        complete_bytes = status.size_bytes if is_complete else None
        return log, Progress(caught_up, complete_bytes, status.is_awaited)

    # ── calls to nodes ──

    def _send_orders(self) -> None:
        machine = self._api.machine()
        planner = LogPlanner(machine, self._api.copies_wanted, self._short_nodes())
        logs = machine.histories.logs
        orders = defaultdict(_Orders, {key: _Orders() for key in self._delivered})
        checked = self._checks.running
        for log in filter(None, map(logs.rows.get, sorted(logs.busy.union(checked)))):
            source = planner.source_of(log)
            for place in (
                log.places if log.joining or log.id in checked or not log.is_complete else ()
            ):
                is_source = source is not None and place == source.id
                (orders[place].sent if is_source else orders[place].received).append(log)
            for place in log.stale if planner.may_remove_stale(log) else ():
                orders[self._remover_of(log, place)].removals.append((log, place))
            for image in (it for it in log.images if not it.pin):
                self._start((log.id, image), partial(self._pin_image, log, image), _POLL_S)
            senders = log.in_sync.holders if log.behind else (log.writer,)
            if log.store and not (source or log.is_complete or any(map(machine.node, senders))):
                self._start(log.id, partial(self._measure_orphan, log), _POLL_S)
        self._update_held(planner)
        rooms = self._room_bytes({project_of_owner(logs.rows[it].owner) for it in logs.busy})
        self._unanswered = {
            key: it for key, it in self._unanswered.items() if key in orders and orders[key].sent
        }
        for node_id, each in orders.items():
            if (node := machine.node(node_id)) is None or node.state is NodeState.LOST:
                self._delivered.pop(node_id, None)
            else:
                self._deliver_if_due(node, each, rooms)

    def _update_held(self, planner: LogPlanner) -> None:
        histories = self._api.machine().histories
        earlier = filter(None, map(histories.logs.rows.get, {it for _, it in histories.built_on}))
        self._awaited = {
            it.id for it in earlier if planner.awaits_copy(it, self._avoided.get(it.id, ()))
        }
        self._held = {later for later, it in histories.built_on if it in self._awaited}

    def _remover_of(self, log: LogRow, place: str) -> str:
        """Return the id of the node that removes a replica now; empty if none does."""
        if not place.startswith(STORE):
            return place
        if log.writer in log.stale:
            return ""  # it may still be writing to the store, even if it is LOST
        if self._api.machine().catalogue.stored.is_held(log.id, self._api.expiry_time_ms()):
            return ""
        nodes = [
            it for it in ready_nodes(self._api.machine()) if STORE + object_store_of(it) == place
        ]
        return min(nodes, key=lambda it: rank_for(log.id, it)).id if nodes else ""

    def _deliver_if_due(self, node: NodeRow, orders: _Orders, rooms: dict[str, int]) -> None:
        machine = self._api.machine()
        now_s = asyncio.get_running_loop().time()
        written = [it for it in orders.sent if it.writer == node.id and not it.is_complete]
        room = {key: rooms[key] for it in written if (key := project_of_owner(it.owner)) in rooms}
        epochs = [[(it.id, it.epoch) for it in each] for each in (orders.received, orders.sent)]
        # The room changes all the time. Nodes get it early only if it has doubled or halved.
        rough_room = {key: it.bit_length() for key, it in room.items()}
        checks = [self._checks.running.get(it.id) for it in orders.sent]
        held = [it.id for it in orders.sent if it.id in self._held]
        summary = node.incarnation, epochs, checks, rough_room, held
        delivered, until_s = self._delivered.get(node.id, (None, 0.0))
        is_awaited = any(it.joining for it in orders.sent) or not all(
            machine.histories.is_written(it.id) for it in written
        )
        is_awaited |= any(len(it.holders) > 1 and not it.size_bytes for it in written)
        is_awaited |= any(it is not None and it.is_urgent for it in checks)
        is_awaited |= any(map(self._is_changing, written))
        is_old = any(epochs) and now_s >= until_s
        if summary != delivered or is_old or is_awaited or orders.removals:
            self._start(node.id, partial(self._deliver, node, orders, room, summary), 0)

    def _is_changing(self, log: LogRow) -> bool:
        """Return whether a required holder is away or catches up, so that answers may wait."""
        required = [it for it in log.holders if it not in log.optional]
        nodes = filter(None, map(self._api.machine().node, required))
        if any(it.state is NodeState.LOST for it in nodes):
            return True
        return any(it in log.behind or it in self._avoided.get(log.id, ()) for it in required)

    async def _deliver(
        self, node: NodeRow, orders: _Orders, room: dict[str, int], summary: object
    ) -> None:
        machine = self._api.machine()
        request = steps_pb2.UpdateLogsRequest(room_bytes=room, term=self._api.leader_term())
        request.sequence = next(self._sequence)
        request.orders.extend(map(self._order_to_keep, orders.received))
        request.orders.extend(self._order_to_send(it, node) for it in orders.sent)
        removals = orders.removals[:_REMOVALS_MAX]
        request.removals.extend(_order(log, place) for log, place in removals)
        final = {
            log.id
            for log in orders.sent
            if not machine.histories.is_written(log.id)
            and (log.writer == node.id or machine.node(log.writer) is None)
        }
        self._unanswered.setdefault(node.id, asyncio.get_running_loop().time())
        call = steps_of(self._api, node).UpdateLogs(request, **call_options(AGENT_TIMEOUT_S))
        answer = await call_agent(call, node.name)
        written = (it for it in orders.sent if it.writer == node.id and not it.is_complete)
        if all(it.id in answer.logs and _describes(answer.logs[it.id], it) for it in written):
            self._unanswered.pop(node.id, None)
        self._delivered[node.id] = summary, asyncio.get_running_loop().time() + _POLL_S
        # Only the order for a check names all replicas.
        for log_id in (it.log.id for it in request.orders if it.check_ms):
            if log_id in answer.logs and answer.logs[log_id].has_lost_data:
                self._api.memory.logs_with_lost_data.add(log_id)
            else:
                self._api.memory.logs_with_lost_data.discard(log_id)
        for log in (it for it in orders.sent if it.id in answer.logs):
            news = self._news_of(log)
            news.status = answer.logs[log.id]
            news.is_final = log.id in final
            self._open_bytes[log.id] = news.status.size_bytes
        for number, (log, place) in enumerate(removals):
            if number in answer.removed:
                self._news_of(log).removed.append(place)

    def _order_to_keep(self, log: LogRow) -> steps_pb2.LogOrder:
        order = _order(log)
        order.secret = hmac.digest(self._key, f"{log.id} {log.epoch}".encode(), "sha256")
        return order

    def _order_to_send(self, log: LogRow, source: NodeRow) -> steps_pb2.LogOrder:
        order = self._order_to_keep(log)
        order.is_source = True
        order.holds_answers = log.id in self._held
        order.log.owner = log.owner
        order.log.size_bytes_min = log.size_bytes
        if check := self._checks.running.get(log.id):
            order.check_ms = check.begin_ms
            order.is_check_urgent = check.is_urgent
        # Nobody sends to the writer, unless it has given up its replica, or that is checked.
        for place in log.joining + tuple(it for it in log.holders if check or it != log.writer):
            if place.startswith(STORE):
                order.targets.add(place=place)
            elif place != source.id and (peer := self._api.machine().node(place)) is not None:
                order.targets.add(place=place, node=peer_proto(peer))
        for target in order.targets:
            target.is_optional = target.place in log.optional
        return order

    def _news_of(self, log: LogRow) -> _News:
        if (news := self._news.get(log.id)) is None or news.log is not log:
            news = self._news[log.id] = _News(log)
        return news

    async def _measure_orphan(self, log: LogRow) -> None:
        """Complete a log in the object store whose writer was removed."""
        api = self._api
        found = await ask_readers(api.machine(), log, lambda it: summarize_on(api, it, log, ()))
        status = steps_pb2.LogStatus(epoch=log.epoch, is_complete=True, size_bytes=found.size_bytes)
        self._news[log.id] = _News(log, status, is_final=True)

    async def _pin_image(self, log: LogRow, pulled: PulledImage) -> None:
        """Make an object of a pulled image, so that steps do not depend on its registry."""
        api = self._api
        writers = [it for it in ready_nodes(api.machine()) if it.id == log.writer]
        known = api.machine().catalogue.with_digest(log.owner, pulled.digest)
        if bases := [it for it in known if it.kind is Kind.BASE and not writers]:
            await commit(api, PinLogImage(log.id, "", bases[0]), bases[0].row_bytes)
        for image, node in await find_by_digest(api, log.owner, pulled.digest, writers):
            records.check_ids(node.name, image.content_digest)
            async with records.leased(api) as lease:
                base = SavedRow(
                    reference=object_reference(log.owner, lease),
                    name=pulled.name,
                    kind=Kind.BASE,
                    id=pulled.digest,
                    content_digest=image.content_digest,
                    size_bytes=sum(image.layer_sizes),
                    create_ms=time.time_ns() // 1_000_000,
                    node_id=node.id,
                    is_named=False,
                )
                await commit(api, PinLogImage(log.id, lease, base), base.row_bytes)
            api.memory.mark_for_replication([base.reference])

    def _count_bytes(self) -> None:
        logs = self._api.machine().histories.logs
        reported = self._open_bytes
        self._open_bytes = {}
        totals = logs.complete_bytes.copy()
        for log in map(logs.rows.__getitem__, logs.busy):
            if log.holders and log.counts_for_quota and not log.is_complete:
                self._open_bytes[log.id] = max(log.size_bytes, reported.get(log.id, 0))
                totals[log.owner] += self._open_bytes[log.id]
        self._api.memory.log_bytes = totals

    def _room_bytes(self, projects: set[str]) -> dict[str, int]:
        """Return the remaining snapshot quota of each of these projects that has such a quota."""
        room = {}
        for project in sorted(projects):
            if (row := self._api.machine().project(project)) and row.quota.snapshot_bytes:
                used_bytes = stored_amounts(self._api, project).snapshot_bytes
                room[project] = max(0, row.quota.snapshot_bytes - used_bytes)
        return room


def _describes(status: steps_pb2.LogStatus, log: LogRow) -> bool:
    """Return whether a node follows its order for a log, and has not lost a part of the log."""
    return status.epoch == log.epoch and status.size_bytes >= log.size_bytes


def _lag_reason(
    planner: LogPlanner, log: LogRow, status: steps_pb2.LogStatus, failed: dict[str, str]
) -> str | None:
    """Return why steps would be lost with their writer. `failed` has the problems by place."""
    why = planner.obstacle(log) or next(iter(failed.values()), None)
    if len(log.in_sync.holders) == 1 and log.behind:
        return f"commands go on without a second copy: {why or 'a replica is catching up'}"
    is_replaced = len(log.holders) > 1 and log.optional and failed.keys() <= {*log.optional}
    if status.lag_ms > _LAG_MS_MAX and not is_replaced:
        return why or "its replica is slow"
    # If the other holders are lost, even sent steps are not safe.
    return planner.obstacle(log) if len(log.holders) > 1 else None


def _with_problem(log: LogRow, lag_reason: str | None, status: steps_pb2.LogStatus) -> LogRow:
    """Return a log with the problem that users see: the lag of its replicas, a gap, or none."""
    if lag_reason:
        # Status pages and metrics compare this time with the wall clock.
        wall_ms = time.time_ns() // 1_000_000
        since_ms = log.lag_since_ms or max(1, wall_ms - max(0, status.lag_ms))
        return replace(log, problem=sanitize_agent_text(lag_reason, 300), lag_since_ms=since_ms)
    required = (it for place, it in status.targets.items() if place not in log.optional)
    if log.lag_since_ms and not all(it.has_caught_up for it in required):
        return log  # after a restart or a change of replicas, a node first reports no lag
    # Any sandbox can cause a gap. As a lag, it would fire the alert for replicas, and so hide it.
    gap = "steps of a restorable sandbox have no files: its quota or disk may be full"
    return replace(log, problem=gap if status.gap_ms > _LAG_MS_MAX else "", lag_since_ms=0)


def _order(log: LogRow, place: str = "") -> steps_pb2.LogOrder:
    store = place.removeprefix(STORE) if place.startswith(STORE) else ""
    return steps_pb2.LogOrder(
        log=steps_pb2.Log(id=log.id, key=log.key, store=store), epoch=log.epoch
    )
