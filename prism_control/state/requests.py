"""The stored result of each request id, which makes retries idempotent."""

from __future__ import annotations

import heapq
from collections import deque
from typing import Final

from prism_contract.limits import MIB
from prism_control.state.results import RequestRow
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Spec

#: Request ids are kept for this time, unless one of the following limits is exceeded.
REQUEST_KEPT_MS: Final = 3600 * 1000
#: A project with more ids loses those that are older than `RECENT_MS`. The ids of an hour of
#: training would take more memory than all its sandboxes.
PROJECT_IDS_MAX: Final = 50_000
#: Retries arrive within this time, so `PROJECT_IDS_MAX` never removes a younger id.
RECENT_MS: Final = 300_000
#: Maximum number of request ids, at about 800 bytes each. Above it, the project with the most ids
#: loses its oldest ids early: retries arrive after seconds, and refusing all creates would be
#: worse.
REQUESTS_MAX: Final = 500_000
#: Maximum size of large specs in stored answers; equal specs count once. One spec can have an
#: large environment.
REQUESTS_BYTES_MAX: Final = 128 * MIB
#: Smaller specs are not counted, because the number of request ids already limits them.
LARGE_SPEC_BYTES: Final = 1024


class _Project:
    """The answered requests of one project."""

    def __init__(self) -> None:
        #: Oldest first.
        self.rows: deque[RequestRow] = deque()
        #: Large specs in stored answers, each with the number of answers, and their total size.
        self.large_specs: dict[Spec, int] = {}
        self.large_bytes = 0


class RequestTable:
    """The answered requests, for a limited time and up to a limited size."""

    def __init__(self) -> None:
        #: By request id, in the order of their answers. Part of a snapshot.
        self.rows: dict[str, RequestRow] = {}
        #: By the `request_prefix` of the project, without its space.
        self._projects: dict[str, _Project] = {}
        #: Heap with one (time, prefix) for each project. No row of the project is older than the
        #: time.
        self._oldest: list[tuple[int, str]] = []
        self._large_bytes = 0
        #: The prefixes of all projects with more than PROJECT_IDS_MAX ids, and perhaps of others.
        self._large_projects: set[str] = set()

    def add(self, request: RequestRow) -> None:
        """Store the answer to a new request id."""
        self.rows[request.request_id] = request
        prefix = request.request_id.rpartition(" ")[0]
        project = self._projects.get(prefix)
        if project is None:
            project = self._projects[prefix] = _Project()
            heapq.heappush(self._oldest, (request.at_ms, prefix))
        project.rows.append(request)
        self._count_large_spec(project, request.spec, 1)
        if len(project.rows) > PROJECT_IDS_MAX:
            self._large_projects.add(prefix)

    def compact(self, now_ms: int, budget: int) -> None:
        """Remove up to `budget` request ids that exceed the limits."""
        for prefix in sorted(self._large_projects):
            rows = (project := self._projects[prefix]).rows
            while budget and len(rows) > PROJECT_IDS_MAX and rows[0].at_ms <= now_ms - RECENT_MS:
                self._remove_oldest(project)
                budget -= 1
        while budget and self._oldest and self._oldest[0][0] <= now_ms - REQUEST_KEPT_MS:
            at_ms, prefix = self._oldest[0]
            project = self._projects[prefix]
            if not project.rows:
                heapq.heappop(self._oldest)
                del self._projects[prefix]
                self._large_projects.discard(prefix)
            elif project.rows[0].at_ms > at_ms:
                heapq.heapreplace(self._oldest, (project.rows[0].at_ms, prefix))
            else:
                self._remove_oldest(project)
                budget -= 1
        while budget and self._large_bytes > REQUESTS_BYTES_MAX:
            _, project = max(self._projects.items(), key=lambda one: (one[1].large_bytes, one[0]))
            while budget and project.large_bytes and self._large_bytes > REQUESTS_BYTES_MAX:
                self._remove_oldest(project)
                budget -= 1
        if len(self.rows) > REQUESTS_MAX:
            _, project = max(self._projects.items(), key=lambda one: (len(one[1].rows), one[0]))
            for _ in range(min(budget, len(project.rows), len(self.rows) - REQUESTS_MAX)):
                self._remove_oldest(project)

    def _remove_oldest(self, project: _Project) -> None:
        request = project.rows.popleft()
        del self.rows[request.request_id]
        self._count_large_spec(project, request.spec, -1)

    def _count_large_spec(self, project: _Project, spec: Spec | None, count: int) -> None:
        """Add `count` to the number of answers that contain a spec, if the spec is large."""
        if spec is None or (size := spec_bytes(spec)) < LARGE_SPEC_BYTES:
            return
        before = project.large_specs.get(spec, 0)
        after = before + count
        if after:
            project.large_specs[spec] = after
        else:
            del project.large_specs[spec]
        if before and after:
            return  # answers share a spec, so only the first and the last change the size
        change = size if after else -size
        project.large_bytes += change
        self._large_bytes += change
