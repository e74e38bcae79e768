"""How much of a limit is used. docs/limits.md names each limit that daemons report."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from prism_contract.limits import project_limit


class LimitUse(NamedTuple):
    """The use of one limit. `project` is empty if the limit is for all projects together."""

    limit: str
    used: int = 0
    maximum: int = 1
    project: str = ""

    @property
    def ratio(self) -> float:
        """The used part; 1 if nothing is left."""
        return min(1, self.used / max(1, self.maximum))


def fullest(uses: Iterable[LimitUse]) -> LimitUse:
    """Return the use that is nearest to its limit. There must be one."""
    return max(uses, key=lambda it: it.ratio)


def of_projects(
    limit: str, used: Mapping[str, int], total_max: int, project_max: int | None = None
) -> LimitUse:
    """Return the use of the largest project or that of all, whichever is nearer to its limit.

    Args:
        limit: The name of the limit.
        used: The use by project. The empty name is the default project.
        total_max: The limit for all projects together; 0 means none.
        project_max: The limit for each project; None means that `project_limit` decides.
    """
    total = sum(used.values())
    project, own = max(used.items(), key=lambda it: it[1], default=("", 0))
    own_max = project_limit(total_max, total - own) if project_max is None else project_max
    largest = LimitUse(limit, own, own_max, project or "default")
    return fullest((LimitUse(limit, total, total_max), largest)) if total_max else largest
