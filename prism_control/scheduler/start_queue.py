"""The order in which the leader sends an agent its starts."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Iterator

from prism_control.state.model import SandboxRow


class _Project:
    """The waiting starts of one project."""

    def __init__(self, time: float) -> None:
        #: By sandbox id, in order of arrival; never empty while the queue contains the project.
        self.rows: dict[str, SandboxRow] = {}
        #: Virtual time: each sent start advances it by 1 divided by the project's weight.
        self.time = time


class StartQueue:
    """A weighted fair queue of unsent starts. Within a project, the oldest start is first.

    The algorithm is that of `prism_control/batching/project_queue.py`, with a cost of 1.

    Args:
        weight_of: Returns the weight of a project, which is above 0.
    """

    def __init__(self, weight_of: Callable[[str], int]) -> None:
        self._weight_of = weight_of
        self._projects: dict[str, _Project] = {}
        #: The virtual time of the project whose start was sent last.
        self._time = 0.0

    def __bool__(self) -> bool:
        return bool(self._projects)

    @property
    def projects(self) -> Collection[str]:
        """The projects with waiting starts."""
        return self._projects.keys()

    def put(self, row: SandboxRow) -> None:
        """Add a sandbox, or replace its row."""
        project = self._projects.get(row.project)
        if project is None:
            project = self._projects[row.project] = _Project(self._time)
        project.rows[row.id] = row

    def discard(self, row: SandboxRow) -> None:
        """Remove a sandbox if it is in the queue."""
        project = self._projects.get(row.project)
        if project is not None and row.id in project.rows:
            del project.rows[row.id]
            if not project.rows:
                del self._projects[row.project]

    def in_order(self) -> Iterator[SandboxRow]:
        """Yield the rows in the order in which they are due. Do not change the queue meanwhile."""
        if len(self._projects) == 1:
            for project in self._projects.values():
                yield from project.rows.values()
            return
        turns = [
            (project.time, name, iter(project.rows.values()))
            for name, project in self._projects.items()
        ]
        heapq.heapify(turns)
        while turns:
            time, name, rows = turns[0]
            row = next(rows, None)
            if row is None:
                heapq.heappop(turns)
                continue
            yield row
            heapq.heapreplace(turns, (time + 1 / self._weight_of(name), name, rows))

    def mark_sent(self, row: SandboxRow) -> None:
        """Remove a sandbox whose start is sent now, and count it for its project."""
        project = self._projects[row.project]
        self._time = project.time
        project.time += 1 / self._weight_of(row.project)
        self.discard(row)
