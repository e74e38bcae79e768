"""Limits open connections, file calls and watches for each sandbox, project and node."""

import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from prism_agent import limits
from prism_contract.errors import QueueFullError
from prism_daemon_base.limit_use import LimitUse, fullest


class OpenLimit(NamedTuple):
    """The limits for one kind of open resource, such as connections or file calls.

    Attributes:
        name: The name of the resource in error messages.
        sandbox_max: How many one sandbox may have.
        node_max: How many all sandboxes of the node may have.
        retry_after_s: When a client should try again.
    """

    name: str
    sandbox_max: int
    node_max: int
    retry_after_s: float = 0.5

    @property
    def project_max(self) -> int:
        """The limit for all sandboxes of one project.

        It does not apply to the default project, because most clusters have no other project.
        """
        return self.node_max * 3 // 4

    def use(self, name: str, by_project: Mapping[str, int]) -> LimitUse:
        """Return the use of the node or of a project, whichever is nearer to its limit."""
        uses = [LimitUse(name, it, self.project_max, key) for key, it in by_project.items() if key]
        return fullest((LimitUse(name, sum(by_project.values()), self.node_max), *uses))


CONNECTIONS: Final = OpenLimit(
    "connections to ports", limits.FORWARDS_MAX, limits.FORWARDS_NODE_MAX
)
#: The limit for connections that programs open to a listener, if their sandbox has more than
#: `FEW_CONNECTIONS`. So hostile programs leave room for clients, and for other sandboxes.
ACCEPTED: Final = CONNECTIONS._replace(
    sandbox_max=limits.FORWARDS_MAX // 2, node_max=limits.FORWARDS_NODE_MAX // 2
)
#: While a sandbox has fewer connections, `CONNECTIONS` applies to it in place of `ACCEPTED`.
FEW_CONNECTIONS: Final = 4
#: Each listener has four descriptors.
LISTENERS: Final = OpenLimit("reverse forwards", 16, 4096, 5.0)
FILE_CALLS: Final = OpenLimit("file calls", limits.FILE_CALLS_MAX, limits.FILE_CALLS_NODE_MAX)
FILE_WATCHES: Final = OpenLimit(
    "watches of directories", limits.FILE_WATCHES_MAX, limits.FILE_WATCHES_NODE_MAX, 5.0
)
WATCHED_DIRECTORIES: Final = OpenLimit(
    "watched directories",
    limits.WATCHED_DIRECTORIES_SANDBOX_MAX,
    limits.WATCHED_DIRECTORIES_NODE_MAX,
    5.0,
)
_NODE: Final = ("on this node", "")
_PROJECT: Final = "in sandboxes of the project on this node"


class OpenCount(NamedTuple):
    """How many resources of one kind a sandbox has open. An empty `project` is the default one."""

    sandbox_id: str
    project: str
    number: int


def check_room(limit: OpenLimit, sandbox_id: str, project: str, uses: Iterable[OpenCount]) -> None:
    """Check that a sandbox may open one more resource of a kind.

    Args:
        limit: The kind of resource, with its limits.
        sandbox_id: The sandbox.
        project: The sandbox's project.
        uses: The open resources of this kind, for each sandbox of the node.

    Raises:
        QueueFullError: Too many are open.
    """
    in_sandbox = in_project = on_node = 0
    for use in uses:
        on_node += use.number
        if use.project == project:
            in_project += use.number
        if use.sandbox_id == sandbox_id:
            in_sandbox += use.number
    if in_sandbox >= limit.sandbox_max or on_node >= limit.node_max:
        problem = (
            f"{limit.name}: {in_sandbox} are open in this sandbox, and {on_node} on its node; the "
            f"maximum is {limit.sandbox_max} and {limit.node_max}"
        )
    elif project and in_project >= limit.project_max:
        problem = (
            f"{limit.name}: {in_project} are open in sandboxes of the project on this node, which "
            "is the maximum"
        )
    else:
        return
    raise QueueFullError(problem, retry_after_s=limit.retry_after_s)


class DirectoryCounts:
    """Counts and limits the watched directories on the node. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        #: The counts, by scope (a phrase for error messages) and the name of the sandbox or
        #: project.
        self._counts: Counter[tuple[str, str]] = Counter()

    @property
    def total(self) -> int:
        """The number of watched directories on the whole node."""
        return self._counts[_NODE]

    def limit_use(self) -> LimitUse:
        """Return how near the node or a project is to its limit."""
        with self._lock:
            counts = {name: it for (scope, name), it in self._counts.items() if scope == _PROJECT}
            counts[""] = self.total - sum(counts.values())
        return WATCHED_DIRECTORIES.use("watched_directories", counts)

    def add(self, project: str, sandbox_id: str, change: int) -> None:
        """Add `change` to the count of a sandbox. An empty `project` is the default one.

        Raises:
            QueueFullError: The number of watched directories would exceed a limit.
        """
        limit = WATCHED_DIRECTORIES
        maximums = {("in this sandbox", sandbox_id): limit.sandbox_max, _NODE: limit.node_max}
        if project:
            maximums[_PROJECT, project] = limit.project_max
        with self._lock:
            for key, maximum in maximums.items():
                if change > 0 and self._counts[key] + change > maximum:
                    raise QueueFullError(
                        f"{self._counts[key]} directories are watched {key[0]}, which is the "
                        "maximum: end other watches, or watch a smaller directory",
                        retry_after_s=limit.retry_after_s,
                    )
            for key in maximums:
                self._counts[key] += change
                if not self._counts[key]:
                    del self._counts[key]
