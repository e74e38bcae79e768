"""Texts that say which steps would be lost with their node, and why."""

from collections.abc import Sequence
from typing import Final

from prism.history.v1.history_pb2 import History
from prism.node.v1.node_pb2 import ProtectionLag

from prism_cli.terminal.output import format_age

#: Maximum number of warnings below a list. One fault can affect thousands of histories.
_WARNINGS_MAX: Final = 3


def describe_lag(lag: ProtectionLag) -> str:
    """Return the size and the reason of a lag, such as `lags by 3 steps and 40s: REASON`."""
    amounts = [f"{lag.steps} step{'s' if lag.steps > 1 else ''}"] if lag.steps else []
    if lag.HasField("since_time"):
        amounts.append(format_age(lag.since_time))
    size = f"lags by {' and '.join(amounts)}" if amounts else "incomplete"
    return f"{size}: {lag.reason or 'replication is in progress'}"


def describe_protection(history: History) -> str:
    """Return whether the steps of a history would survive the loss of a node."""
    lag = history.protection_lag
    if history.warning and not lag.steps:
        return f"unknown: {history.warning}"
    return "all steps have a second replica" if history.is_replicated else describe_lag(lag)


def list_warnings(histories: Sequence[History]) -> list[str]:
    """Return the problems of histories. A lag without a reason is normal, and is left out."""
    affected: dict[str, list[History]] = {}
    for history in histories:
        if problem := history.warning or history.protection_lag.reason:
            affected.setdefault(problem, []).append(history)
    lines = []
    for group in [*affected.values()][:_WARNINGS_MAX]:
        worst = max(group, key=lambda it: it.protection_lag.steps)
        name = worst.sandbox_name + (f" (and {len(group) - 1} more)" if group[1:] else "")
        if worst.warning:
            lines.append(f"{name}: the numbers may be too low: {worst.warning}")
        else:
            lines.append(f"{name}: protection {describe_lag(worst.protection_lag)}")
    if len(affected) > _WARNINGS_MAX:
        lines.append("more histories have problems: see prismctl history ls -o json")
    return lines
