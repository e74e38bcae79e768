"""Queues the usage that nodes report, until the leader records it in one log entry a minute."""

from collections.abc import Iterable
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_control.state.usage import USED_MAX, NodeTotals, UsedAmounts

#: How often the leader records the usage. Each time costs one log entry, if anything was used.
USAGE_INTERVAL_S: Final = 60.0
#: The maximum number of totals in one command (about 50 KB). The rest go into the next command.
_TOTALS_MAX: Final = 1000
#: Totals whose ledger has a longer id are ignored.
_TEXT_LENGTH_MAX: Final = 64


class UsageQueue:
    """The latest totals of each node that are not recorded yet.

    Totals only grow, so the latest ones include those before. The queue of a new leader is empty:
    the nodes report all totals at the beginning of a session. It has at most one total for each
    node and project.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, str], NodeTotals] = {}

    def put(self, node_id: str, ledger_id: str, totals: Iterable[agent_pb2.UsageTotal]) -> None:
        """Add the totals that a node has reported. Invalid ones are ignored."""
        for total in totals:
            used = UsedAmounts(
                starts=total.starts,
                run_ms=total.run_ms,
                cpu_ms=total.cpu_ms,
                memory_mib_s=total.memory_mib_seconds,
                disk_mib_s=total.disk_mib_seconds,
                cpu_limit_ms=total.cpu_limit_ms,
                memory_limit_mib_s=total.memory_limit_mib_seconds,
            )
            key = node_id, total.project
            if len(ledger_id) <= _TEXT_LENGTH_MAX and _is_valid(used):
                self._waiting[key] = NodeTotals(*key, ledger_id, used)

    def take(self) -> tuple[NodeTotals, ...]:
        """Return the next totals to record; empty if there are none."""
        keys = list(self._waiting)[:_TOTALS_MAX]
        return tuple([self._waiting.pop(key) for key in keys])

    def put_back(self, totals: Iterable[NodeTotals]) -> None:
        """Add totals again that were not recorded, unless there are newer ones."""
        for each in totals:
            self._waiting.setdefault((each.node_id, each.project), each)


def _is_valid(used: UsedAmounts) -> bool:
    return all(0 <= getattr(used, name) < USED_MAX for name in used.__struct_fields__)
