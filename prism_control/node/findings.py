"""Answers three questions: is the work protected, why is it slow, and when is a disk full?

All projects can read the findings, so they name no project and no sandbox. The thresholds are those
of deploy/prometheus/alerts.yml, but a finding does not wait until a problem has lasted.

Nodes send a summary of their last minute with their heartbeats, so this needs no Prometheus. The
leader decides nothing by these summaries, which a hostile node can distort.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from prism.agent.v1.agent_pb2 import Vitals
from prism.cluster.v1.cluster_pb2 import Finding

from prism_contract.limits import GIB
from prism_control.calls.validation import format_time
from prism_control.scheduler.replicas import NodeRoles
from prism_control.state.failure_domains import Domain, Footprint, domain_of
from prism_control.state.machine import Machine
from prism_control.state.nodes import object_store_of

#: Replicas that are missing for longer are a problem. See the alert PrismCopiesMissing.
_MISSING_S_MAX: Final = 60
#: Gaps are a problem if they exceed this part of the steps.
_GAPS_RATIO_MAX: Final = 0.1
#: It is a problem if a node needs longer, on average, to replicate a step.
_WRITE_S_MAX: Final = 1.0
#: A wait is a problem if it exceeds this part of the commands' time, and also `_WAIT_S_MAX`.
_WAIT_RATIO_MAX: Final = 1 / 3
#: Up to this sum of waits in a minute is no problem, however short the commands are.
_WAIT_S_MAX: Final = 60.0
#: A fuller disk is a problem. See the alert PrismDiskAlmostFull.
_DISK_RATIO_MAX: Final = 0.85
#: A limit of which more is used is a problem. See the alert PrismLimitNear.
_LIMIT_RATIO_MAX: Final = 0.8
#: A disk of which this part is used counts as full, and gets no forecast unless that is a warning.
_DISK_FULL_RATIO: Final = 0.95
#: The trend is that of a few minutes, so it is trusted for a shorter time than that of the alert.
_FULL_IN_S_MIN: Final = 3600
#: With fewer machines or zones, one of them always has a majority of the voters.
_VOTER_DOMAINS_MIN: Final = 3
_DOMAINS_RUNBOOK: Final = "docs/operations/storage.md#machines-and-zones"
_WAITS: Final = {
    "cpu_wait_seconds": "a CPU",
    "files_wait_seconds": "the last step's files",
    "data_wait_seconds": "data",
}


class MissingReplicas(NamedTuple):
    """The replicas that objects and finished logs lack, and for how long the oldest has lacked."""

    objects: int = 0
    logs: int = 0
    age_s: int = 0


def _finding(topic: str, text: str, alert: str = "", *, is_problem: bool = True) -> Finding:
    runbook = f"docs/operations/monitoring.md#{alert.lower()}" if alert and is_problem else ""
    return Finding(topic=topic, text=text, runbook=runbook)


def _some(names: Sequence[str]) -> str:
    return f"{names[0]} (and {len(names) - 1} more)" if len(names) > 1 else names[0]


def _names(machine: Machine, node_ids: Iterable[str]) -> list[str]:
    return sorted(f"node {it.name}" for it in map(machine.node, node_ids) if it is not None)


def protection(
    machine: Machine,
    missing: MissingReplicas | None,
    nodes: Mapping[str, Vitals],
    silent: Sequence[str],
) -> Iterator[Finding]:
    """Say what would be lost with a node. `silent` names the nodes that do not answer.

    `missing` is None while the leader is too new to know of missing replicas and silent nodes.
    """
    topic = "Protection"
    histories = machine.histories
    logs = [histories.logs.rows[it] for it in histories.logs.lagging]
    if lagging := _names(machine, {it.writer for it in logs if it.lag_since_ms}):
        text = f"steps on {_some(lagging)} are not protected"
        yield _finding(topic, text, "PrismHistoryProtectionLags")
    if with_gaps := _names(machine, {it.writer for it in logs if not it.lag_since_ms}):
        text = f"the last step of a restorable sandbox on {_some(with_gaps)} has no files"
        yield _finding(topic, text, "PrismStepsHaveGaps")
    if silent:
        text = f"unknown for {_some(silent)}, which does not report to the leader"
        yield _finding(topic, text, "PrismNodeLost")
    if missing is not None and not (lagging or silent):
        count = len(histories.rows) - sum(map(len, histories.finished.values()))
        text = f"no step has waited long for its second replica (sandboxes with a history: {count})"
        yield _finding(topic, text if count else "no sandbox has a history, so none is protected")
    work = [it.work for it in nodes.values()]
    if gaps := sum(it.step_gaps for it in work):
        worst = max(nodes, key=lambda it: nodes[it].work.step_gaps)
        steps = sum(it.steps for it in work)
        text = f"{gaps:.0f} of the last minute's {steps:.0f} steps have no files, most on {worst}"
        is_many = any(it.step_gaps > _GAPS_RATIO_MAX * it.steps for it in work)
        yield _finding(topic, text, "PrismStepsHaveGaps", is_problem=is_many)
    if missing is None:
        yield _finding(topic, "the leader is new, and is still checking the replicas")
        return
    text = "snapshots, saved images and finished histories have all their replicas"
    if missing.objects or missing.logs:
        counts = {"snapshots and images": missing.objects, "logs of histories": missing.logs}
        kinds = ", ".join(f"{kind}: {count}" for kind, count in counts.items() if count)
        text = f"replicas have been missing for {format_time(max(1, missing.age_s))} ({kinds})"
    yield _finding(topic, text, "PrismCopiesMissing", is_problem=missing.age_s > _MISSING_S_MAX)


def failure_domains(
    machine: Machine, voters: Mapping[str, Domain], short_of_space: Collection[str]
) -> Iterator[Finding]:
    """Say what the loss of one machine or zone would take with it.

    That is a problem only if the cluster has enough machines or zones to avoid it. So a cluster
    for development is healthy.
    """
    known = {*map(domain_of, machine.nodes()), *voters.values()}
    machines = len({it.machine for it in known})
    zones = len({it.zone for it in known if it.zone})
    for text, is_problem in (
        *_replica_domains(machine, short_of_space),
        *_voter_domains(voters, machines, zones),
    ):
        yield Finding(topic="Protection", text=text, runbook=_DOMAINS_RUNBOOK if is_problem else "")


def _replica_domains(
    machine: Machine, short_of_space: Collection[str]
) -> Iterator[tuple[str, bool]]:
    """Yield statements on where new replicas go, each with whether it is a problem."""
    nodes = list(machine.nodes())
    receivers = NodeRoles(machine, short_of_space).receivers
    if len(nodes) < 2 or all(map(object_store_of, receivers)):
        return
    usable = Footprint(receivers)
    known = Footprint(nodes)
    zones = sorted(usable.zones - {""})
    if len(zones) > 1:
        yield f"replicas go to different zones ({len(zones)} zones take them)", False
    elif len(usable.machines) == 1:
        text = "all nodes that take replicas are on one machine, so its loss can lose data"
        yield text, known.spread > usable.spread
    elif "" not in usable.zones:
        text = f"all nodes that take replicas are in zone {zones[0]}, so its loss can lose data"
        yield text, known.spread > usable.spread
    else:
        yield f"replicas go to different machines ({len(usable.machines)} take them)", False
    without_zone = _names(machine, (it.id for it in receivers if not domain_of(it).zone))
    if without_zone and known.zones != {""}:
        text = f"{_some(without_zone)} has no --zone, so its replicas may stay in one zone"
        yield text, len(known.zones - {""}) > 1


def _voter_domains(
    voters: Mapping[str, Domain], machines: int, zones: int
) -> Iterator[tuple[str, bool]]:
    """Yield each machine or zone without which no majority is left, and if that is avoidable."""
    groups: dict[tuple[str, str, int], list[str]] = {}
    for name, domain in sorted(voters.items()):
        groups.setdefault(("on one machine", domain.machine, machines), []).append(name)
        if domain.zone:
            groups.setdefault((f"in zone {domain.zone}", "", zones), []).append(name)
    for (place, _, available), names in groups.items():
        if len(names) > 1 and 2 * len(names) >= len(voters):
            text = f"{len(names)} of {len(voters)} voters ({', '.join(names)}) are {place}"
            yield f"{text}, so its loss stops all writes", available >= _VOTER_DOMAINS_MIN


def speed(nodes: Mapping[str, Vitals], pending: int) -> Iterator[Finding]:
    """Say what the work of the last minute has waited for."""
    topic = "Speed"
    work = {name: it.work for name, it in nodes.items()}
    if pending:
        yield _finding(topic, f"sandboxes that wait for a node: {pending}")
    if not nodes:
        yield _finding(topic, "unknown: no node has reported")
        return
    run_s = sum(it.command_seconds for it in work.values())
    yield _finding(topic, f"the commands that ended in the last minute ran for {run_s:.1f} s")
    if limited_s := sum(it.cpu_limited_seconds for it in work.values()):
        yield _finding(topic, f"{limited_s:.1f} s of that at their sandbox's own CPU limit (--cpu)")
    parts = (
        f"{sum(getattr(it, key) for it in work.values()):.1f} s for {what}"
        for key, what in _WAITS.items()
    )
    yield _finding(topic, f"waits: {', '.join(parts)}")
    for key, what in _WAITS.items():
        slow = [
            name
            for name, it in work.items()
            if getattr(it, key) > max(_WAIT_S_MAX, _WAIT_RATIO_MAX * it.command_seconds)
        ]
        if slow:
            text = f"commands on {_some(slow)} wait for {what} for over a third of their time"
            yield _finding(topic, text, "PrismCommandsWait")
    busy, name = max((it.cpu_busy, name) for name, it in nodes.items())
    yield _finding(topic, f"the CPUs are busiest on {name}: {busy:.0%}")
    write_s, name = max(
        (it.segment_write_seconds / max(1, it.segment_writes), name) for name, it in work.items()
    )
    if write_s > _WRITE_S_MAX:
        text = f"{name} needs {write_s:.1f} s to replicate a step, and calls wait for that"
        yield _finding(topic, text, "PrismReplicationSlow")


def disks(machines: Mapping[str, Vitals], unknown: int) -> Iterator[Finding]:
    """Name the fullest disk, and the most urgent one that fills. `unknown` counts other nodes."""
    ratios = {name: it.disk_used_bytes / max(1, it.disk_bytes) for name, it in machines.items()}
    name = max(ratios, key=ratios.__getitem__)
    free = max(0, machines[name].disk_bytes - machines[name].disk_used_bytes)
    text = f"the fullest is on {name}: {ratios[name]:.0%} used, {free / GIB:.1f} GiB available"
    yield _finding("Disk", text, "PrismDiskAlmostFull", is_problem=ratios[name] > _DISK_RATIO_MAX)
    if filling := [(it.disk_full_in_s, name) for name, it in machines.items() if it.disk_full_in_s]:
        soon = [it for it in filling if it[0] < _FULL_IN_S_MIN and ratios[it[1]] > 0.5]
        left_s, name = min(soon or filling)
        text = f"at the rate of the last minutes, {name} is full in {format_time(left_s)}"
        is_soon = bool(soon)
        # A full disk hardly grows, because its node refuses data. Hours would be a false comfort.
        if is_soon or ratios[name] < _DISK_FULL_RATIO:
            yield _finding("Disk", text, "PrismDiskFillsUp", is_problem=is_soon)
    else:
        yield _finding("Disk", "no disk has been filling steadily in the last minutes")
    if unknown:
        yield _finding("Disk", f"nodes that have not reported: {unknown}")


def limits(machines: Mapping[str, Vitals]) -> Finding:
    """Name the nearest limit, but only if it is near: its use may be that of another project."""
    ratio, limit, name = max((it.limit_ratio, it.limit, name) for name, it in machines.items())
    if ratio > _LIMIT_RATIO_MAX:
        return _finding("Limits", f"{limit} is at {ratio:.0%} on {name}", "PrismLimitNear")
    return _finding(
        "Limits", f"no other limit of a node or the leader is above {_LIMIT_RATIO_MAX:.0%}"
    )


def batching(active: Sequence[str] | None, requests: int, entries: int) -> Iterator[Finding]:
    """Say whether requests share entries of the log.

    Args:
        active: The names of the queues that batch now; None if batching is turned off.
        requests: The requests that this process has proposed since its start.
        entries: The entries in which it has proposed them.
    """
    if active is None:
        text = "off, because the leader has --batching-enabled=false"
    elif active:
        text = f"active now, for these kinds of requests: {', '.join(active)}"
    else:
        text = "not needed now: requests are few, so each gets its own log entry"
    yield _finding("Batching", text)
    text = f"since its start, the leader has put {requests:,} requests in {entries:,} log entries"
    yield _finding("Batching", text)
