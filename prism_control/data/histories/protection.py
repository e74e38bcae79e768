"""Describes which steps would not survive the loss of their node."""

from collections.abc import Iterable, Mapping

from prism.agent.v1 import steps_pb2
from prism.node.v1 import node_pb2

from prism_control.calls.agent_calls import AGENT_TIMEOUT_S, call_agent, call_options
from prism_control.calls.context import ApiContext
from prism_control.data.histories.readers import log_of, steps_of
from prism_control.encoding.rows import timestamp
from prism_control.scheduler.logs import LogPlanner
from prism_control.state.histories import HistoryRow, Stream, table_limits
from prism_control.state.history_handlers import HISTORY_UNREACHABLE
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import (
    SandboxRow,
)
from prism_control.state.nodes import NodeState
from prism_control.state.objects import Kind, SavedRow


async def raise_if_recovered(api: ApiContext, row: SandboxRow) -> None:
    """Raise the error of a recovery if a command would get it now, or that of a silent node."""
    if row.recovery is not None and (node := api.machine().node(row.node_id)) is not None:
        request = steps_pb2.CheckRecoveryRequest(sandbox_id=row.id)
        call = steps_of(api, node).CheckRecovery(request, **call_options(AGENT_TIMEOUT_S))
        await call_agent(call, node.name)


def _count_alive(machine: Machine, places: Iterable[str]) -> int:
    return sum(
        it is not None and it.state is not NodeState.LOST for it in map(machine.node, places)
    )


def has_second_copy(machine: Machine, row: SavedRow) -> bool:
    """Return whether an object would survive a lost node. The data of a step is in its log."""
    if row.kind is Kind.STEP or machine.catalogue.store_of(row):
        return True
    return _count_alive(machine, machine.catalogue.holders(row)) > 1


def _describe_single_copy(machine: Machine, history: HistoryRow) -> str | None:
    """Describe an object that steps need, and that has no second replica; or return None."""
    catalogue = machine.catalogue
    pins = [history.base, *history.pins]
    for stream in history.streams:
        for image in (it for it in log_of(machine, stream).images if it.digest == stream.pulled):
            if not image.pin and stream is history.streams[-1]:
                return "its image has no second replica yet"
            pins.append(image.pin)
    for row in filter(None, map(catalogue.rows.get, pins)):
        if not has_second_copy(machine, row):
            return f"{row.plain_name}, which it needs, has no second replica yet"
    return None


def _describe_silent_holder(machine: Machine, log: LogRow) -> str | None:
    nodes = filter(None, map(machine.node, log.holders))
    silent = (it for it in nodes if it.state is not NodeState.READY)
    return next((f"node {it.name} does not answer" for it in silent), None)


def _describe_missing_replica(machine: Machine, log: LogRow) -> str:
    planner = LogPlanner(machine)
    reason = planner.obstacle(log) or log.problem
    if not (reason or log.joining or planner.has_next_place(log, ())):
        reason = _describe_silent_holder(machine, log) or ""
    return reason or "a new replica is being made"


def lag_of_history(
    machine: Machine, history: HistoryRow, summaries: Mapping[Stream, steps_pb2.StreamSummary]
) -> node_pb2.ProtectionLag | None:
    """Return which steps of a history would be lost with one node; None if all are safe."""
    steps = 0
    since_ms = list[int]()
    reasons = [_describe_single_copy(machine, history)]
    for stream in history.streams:
        log = log_of(machine, stream)
        summary = summaries[stream]
        if not log.in_sync.store and _count_alive(machine, log.in_sync.holders) < 2:
            steps += summary.steps
            reasons.append(_describe_missing_replica(machine, log))
        elif summary.unsent_steps:
            steps += summary.unsent_steps
            reasons.append(log.problem or _describe_silent_holder(machine, log))
        since_ms += filter(None, [summary.unsent_ms])
        if stream is history.streams[-1] and history.is_open:
            reasons.append(summary.problem)
            reasons.append(summary.gap and f"its last step has no files: {summary.gap[:300]}")
    reason = next(filter(None, reversed(reasons)), "")
    since = timestamp(min(since_ms, default=0))
    lag = node_pb2.ProtectionLag(steps=steps, since_time=since, reason=reason)
    return lag if steps or reason else None


def _worst(logs: Iterable[LogRow]) -> LogRow | None:
    """Return the log with the longest lag, or else one that only has gaps."""
    return min(logs, key=lambda it: (not it.lag_since_ms, it.lag_since_ms, it.id), default=None)


def lag_of_node(machine: Machine, node_id: str) -> node_pb2.ProtectionLag | None:
    """Return the longest lag of the logs that a node writes; None if its replicas keep up."""
    if (log := _worst(machine.histories.logs.lagging_on(node_id))) is None:
        return None
    return node_pb2.ProtectionLag(since_time=timestamp(log.lag_since_ms), reason=log.problem)


def cluster_warnings(machine: Machine, now_ms: int) -> list[str]:
    """Return a warning for the longest lag, and one for sandboxes that cannot read their history.

    All projects can read the warnings, so they name no sandbox.
    """
    logs = machine.histories.logs
    warnings = []
    lagging = [logs.rows[it] for it in logs.lagging if machine.node(logs.rows[it].writer)]
    if log := _worst(lagging):
        lag_s = max(0, now_ms - log.lag_since_ms) // 1000
        age = f"{lag_s} s" if lag_s < 60 else f"{lag_s // 60} min"
        state = f"lags by {age}" if log.lag_since_ms else "is incomplete"
        others = len({it.writer for it in lagging}) - 1
        name = machine.find_node(log.writer).name
        if others:
            name += f" (and {others} more)"
        warnings.append(
            f"the protection of histories {state} on node {name}, so steps would be lost "
            f"with that node: {log.problem}"
        )
    awaited = filter(None, map(machine.sandbox_by_id, machine.histories.awaited))
    if count := sum(it.reason == HISTORY_UNREACHABLE for it in awaited):
        subject = "1 sandbox waits" if count == 1 else f"{count} sandboxes wait"
        warnings.append(
            f"{subject} for a history that cannot be read: see `prismctl ls --state scheduled`"
        )
    _, own_max = table_limits(machine.command_version)
    if max(machine.histories.finished_bytes.values(), default=0) > own_max / 2:
        warnings.append(
            "finished histories do not reach the archive, so new ones will soon be refused: see "
            "the log of the leader"
        )
    return warnings
