"""Formats nodes and their resource usage for tables."""

from collections.abc import Callable
from typing import Any, Final

from prism.node.v1 import node_pb2 as pb

from prism_cli.node.draining import being_copied
from prism_cli.sandbox.protection import describe_lag
from prism_cli.sandbox.views import runtime_name
from prism_cli.terminal.output import Column, format_age, format_time, titled_lines
from prism_cli.terminal.quantities import format_bytes, format_cpu
from prism_client.enums import enum_name

_FORMATTERS: Final[dict[str, Callable[[int], str]]] = {
    "cpu_millicores": lambda millicores: f"{round(millicores / 1000, 2):g}",
    "memory_bytes": format_bytes,
    "disk_bytes": format_bytes,
}


def state_of(node: pb.Node) -> str:
    """Return the state of a node, with `CORDONED`, `DRAINING` or `DRAINED` if it applies.

    DRAINED means that the machine can be turned off. It needs the fields that only GetNode sets.
    """
    state = enum_name(pb.NodeState.DESCRIPTOR, node.state)
    if node.HasField("drain_time") and node.state != pb.NODE_STATE_LOST:
        is_needed = node.sandboxes or node.moving or node.only_copies or node.staying
        return f"{state},{'DRAINING' if is_needed else 'DRAINED'}"
    return f"{state},CORDONED" if node.cordoned else state


def _format_fraction(kind: str, part: pb.ResourceAmounts, whole: pb.ResourceAmounts) -> str:
    return "/".join(_FORMATTERS[kind](getattr(each, kind)) for each in (part, whole))


def _in_use(node: pb.Node, kind: str) -> str:
    """Return what a machine uses and what it has; empty if its agent has not reported that."""
    return _format_fraction(kind, node.used, node.total) if node.HasField("used") else ""


def _most_reserved(node: pb.Node) -> str:
    """Return the resource with the least unreserved capacity, such as `75% memory`."""
    shares = {
        kind.partition("_")[0]: getattr(node.allocated, kind) / max(1, getattr(node.capacity, kind))
        for kind in (*_FORMATTERS, "slots")
    }
    name = max(shares, key=lambda each: shares[each])
    return f"{shares[name]:.0%} {name}" if shares[name] else "0%"


def _resource(node: pb.Node, kind: str, unit: str = "") -> str:
    reserved = f"{_format_fraction(kind, node.allocated, node.capacity)} reserved"
    used = _in_use(node, kind)
    return f"{used}{unit} in use; {reserved}" if used else reserved


def _runtimes(node: pb.Node) -> str:
    return ", ".join(runtime_name(one.name) for one in node.runtimes if one.ready) or "none ready"


def _problems(node: pb.Node) -> str:
    problems = [f"takes no new sandboxes: it {node.shortage}"] if node.shortage else []
    if node.protection_lag.HasField("since_time"):
        problems.append(f"protection lags by {format_age(node.protection_lag.since_time)}")
    elif node.HasField("protection_lag"):
        problems.append("protection is incomplete")
    if node.staying or (node.only_copies and not node.moving):
        problems.append(f"data has not moved: prismctl node info {node.name}")
    return "; ".join(problems)


COLUMNS: Final = (
    Column("NAME", lambda node: node.name),
    Column("STATE", state_of),
    Column("SANDBOXES", lambda node: str(node.sandboxes)),
    Column("CPU", lambda node: _in_use(node, "cpu_millicores")),
    Column("MEMORY", lambda node: _in_use(node, "memory_bytes")),
    Column("DISK", lambda node: _in_use(node, "disk_bytes")),
    Column("RESERVED", _most_reserved),
    Column("RUNTIMES", _runtimes, is_minor=True),
    Column("SEEN", lambda node: format_age(node.last_seen_time)),
    Column("VERSION", lambda node: node.version, is_minor=True),
)
#: This column is shown only if a node has a problem.
PROBLEM_COLUMN: Final = Column("PROBLEM", _problems)


def info_rows(node: pb.Node) -> list[tuple[str, str]]:
    """Return the titles and values that `prismctl node info` prints."""
    lines = [
        ("Name", node.name),
        ("Id", node.id),
        ("State", state_of(node)),
        *([("", f"takes no new sandboxes: it {node.shortage}")] if node.shortage else []),
        *(
            [("Drain deadline", format_time(node.drain_time))]
            if node.HasField("drain_time")
            else []
        ),
        ("Last seen", format_time(node.last_seen_time)),
        ("Address", node.address),
        ("Version", node.version),
        ("Registered", format_time(node.create_time)),
        ("Sandboxes", f"{node.sandboxes} of {node.capacity.slots}"),
        ("CPU", _resource(node, "cpu_millicores", " cores")),
        ("Memory", _resource(node, "memory_bytes")),
        ("Disk", _resource(node, "disk_bytes")),
    ]
    allocated = node.allocated.devices
    devices = node.capacity.devices
    for position, kind in enumerate(sorted({*allocated, *devices})):
        words = f"{allocated.get(kind, 0)}/{devices.get(kind, 0)} {kind} allocated"
        lines.append(("" if position else "Devices", words))
    for position, one in enumerate(node.runtimes):
        words = f"{runtime_name(one.name)} {one.version}".rstrip()
        words += " ready" if one.ready else " not ready"
        words += f": {one.message}" if one.message else ""
        lines.append(("" if position else "Runtimes", words))
        if one.ready and one.capabilities:
            lines.append(("", f"  can: {', '.join(one.capabilities)}"))
    if node.HasField("egress"):
        lines.append(("Networks", "ready" if node.egress.ready else f"none: {node.egress.message}"))
    if node.HasField("protection_lag"):
        lines.append(("Protection", describe_lag(node.protection_lag)))
    lines += titled_lines("Only copy of", node.only_copies)
    lines += titled_lines("Cannot move", node.staying)
    lines += titled_lines("Moving", [being_copied(node.moving)] if node.moving else [])
    if node.images:
        lines.append(("Images", ", ".join(("host", *node.images))))
    return lines + titled_lines(
        "Labels", (f"{key}={node.labels[key]}" for key in sorted(node.labels))
    )


def health_facts(health: pb.GetHealthResponse) -> list[tuple[str, str]]:
    """Return the overall health and the result of each check."""
    lines = [("Health", enum_name(pb.HealthStatus.DESCRIPTOR, health.status))]
    for check in health.checks:
        status = enum_name(pb.HealthStatus.DESCRIPTOR, check.status)
        words = f"{status} {check.name}"
        lines.append(("", f"{words}: {check.message}" if check.message else words))
    return lines


# ── Measurements ─────────────────────────────────────────────────────────────────────────────


def _used(kind: str, show: Callable[[int], str]) -> Callable[[dict[str, Any]], str]:
    def value(measured: dict[str, Any]) -> str:
        used = measured.get("used")
        total = measured.get("total")
        if not used or not total or not total[kind]:
            return "-"
        share = 100 * used[kind] / total[kind]
        return f"{show(used[kind])}/{show(total[kind])} ({share:.0f}%)"

    return value


def _load(measured: dict[str, Any]) -> str:
    return " ".join(f"{load:.2f}" for load in measured.get("load_average", ()))


TOP_COLUMNS: Final = (
    Column("NODE", lambda measured: measured["node_name"]),
    Column("CPU", _used("cpu_millicores", format_cpu)),
    Column("MEMORY", _used("memory_bytes", format_bytes)),
    Column("DISK", _used("disk_bytes", format_bytes)),
    Column(
        "SANDBOXES",
        lambda measured: str(measured["used"]["slots"]) if measured.get("used") else "-",
    ),
    Column("LOAD", _load, is_minor=True),
    Column("SCORE", lambda measured: f"{measured['score']:.0f}" if "score" in measured else "-"),
    Column("ERROR", lambda measured: measured["error"] or ""),
)
