"""Limits commands, connections, file calls and watches for each sandbox, project and node."""

import sys
import threading
from collections import Counter
from typing import Final, NamedTuple

from prism_agent import limits
from prism_contract.errors import QueueFullError
from prism_contract.limits import MIB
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


#: The `node_max` of a resource that only each sandbox has a limit for.
UNLIMITED: Final = sys.maxsize
#: Commands use the memory and the processes of their own sandbox.
COMMANDS: Final = OpenLimit("commands", limits.EXECS_RUNNING_MAX, UNLIMITED, 1.0)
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
#: The memory of the calls that wait for a place of one kind, in bytes. A sandbox has room for about
#: 8,000 small calls, or 120 uploads whose first message is as large as possible.
WAITING_BYTES: Final = OpenLimit("waiting calls", 128 * MIB, 512 * MIB)
WATCHED_DIRECTORIES: Final = OpenLimit(
    "watched directories",
    limits.WATCHED_DIRECTORIES_SANDBOX_MAX,
    limits.WATCHED_DIRECTORIES_NODE_MAX,
    5.0,
)


class OpenCounts:
    """Counts one kind of open resource, for each sandbox, for each project, and on the node.

    The default project has the empty name.

    Attributes:
        limit: The kind of resource, with its limits.
        total: The count of the node.
        projects: The counts that are not 0, by project.
        sandboxes: The same, by the id of the sandbox.
    """

    def __init__(self, limit: OpenLimit) -> None:
        self.limit = limit
        self.total = 0
        self.projects = Counter[str]()
        self.sandboxes = Counter[str]()

    def find_shortage(
        self, project: str, sandbox_id: str, number: int = 1, limit: OpenLimit | None = None
    ) -> str | None:
        """Return where `number` more would exceed the limit, as a phrase; None if they fit."""
        limit = limit or self.limit
        if self.sandboxes.get(sandbox_id, 0) + number > limit.sandbox_max:
            return "in this sandbox"
        if self.total + number > limit.node_max:
            return "on this node"
        if project and self.projects[project] + number > limit.project_max:
            return "in sandboxes of the project on this node"
        return None

    def add(self, project: str, sandbox_id: str, change: int) -> None:
        """Add `change` to the count of a sandbox."""
        self.total += change
        for counts, key in ((self.projects, project), (self.sandboxes, sandbox_id)):
            if number := counts.pop(key, 0) + change:
                counts[key] = number

    def limit_use(self, name: str) -> LimitUse:
        """Return the use of the node or of a project, whichever is nearer to its limit."""
        limit = self.limit
        projects = self.projects.items()
        uses = [LimitUse(name, it, limit.project_max, key) for key, it in projects if key]
        return fullest((LimitUse(name, self.total, limit.node_max), *uses))


class DirectoryCounts(OpenCounts):
    """Counts and limits the watched directories on the node. Thread-safe."""

    def __init__(self) -> None:
        super().__init__(WATCHED_DIRECTORIES)
        self._lock = threading.Lock()

    def limit_use(self, name: str) -> LimitUse:
        """Return the use of the node or of a project, whichever is nearer to its limit."""
        with self._lock:
            return super().limit_use(name)

    def add(self, project: str, sandbox_id: str, change: int) -> None:
        """Add `change` to the count of a sandbox.

        Raises:
            QueueFullError: The number of watched directories would exceed a limit.
        """
        with self._lock:
            if change > 0 and (where := self.find_shortage(project, sandbox_id, change)):
                raise QueueFullError(
                    f"too many directories are watched {where}: end other watches, or watch a "
                    "smaller directory",
                    retry_after_s=self.limit.retry_after_s,
                )
            super().add(project, sandbox_id, change)
