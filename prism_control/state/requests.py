"""The first answer to each request id, which a repeated request gets again."""

from __future__ import annotations

from collections import deque
from typing import Final

from prism_common.limits import MIB
from prism_control.state.model import Spec
from prism_control.state.results import RequestRow

#: Request ids are kept for this time, unless one of the following two limits is exceeded.
REQUEST_KEPT_MS: Final = 3600 * 1000
#: Maximum number of request ids, at about 450 bytes each. Above it, the oldest are removed early:
#: retries arrive after seconds, and refusing all creates would be worse.
REQUESTS_MAX: Final = 500_000
#: Maximum size of large specs in stored answers; equal specs count once. One spec can have an
#: environment of 64 KiB.
REQUESTS_BYTES_MAX: Final = 128 * MIB
#: Smaller specs are not counted, because the number of request ids already limits them.
_LARGE_SPEC_BYTES: Final = 1024


class RequestTable:
    """The answered requests, for a limited time and up to a limited size."""

    def __init__(self) -> None:
        #: By request id, in the order of their answers. Part of a snapshot.
        self.rows: dict[str, RequestRow] = {}
        #: Keys of `rows`, in order. Removing the first item of a dict repeatedly is slow.
        self._order: deque[str] = deque()
        #: Large specs in stored answers, each with the number of answers, and their total size.
        self._large_specs: dict[Spec, int] = {}
        self._large_bytes = 0

    def add(self, request: RequestRow) -> None:
        """Store the answer to a new request id."""
        self.rows[request.request_id] = request
        self._order.append(request.request_id)
        self._count_large_spec(request.spec, 1)

    def compact(self, now_ms: int, budget: int) -> None:
        """Remove up to `budget` request ids that exceed the limits."""
        for _ in range(min(budget, len(self._order))):
            is_full = len(self.rows) > REQUESTS_MAX or self._large_bytes > REQUESTS_BYTES_MAX
            if self.rows[self._order[0]].at_ms > now_ms - REQUEST_KEPT_MS and not is_full:
                break
            self._count_large_spec(self.rows.pop(self._order.popleft()).spec, -1)

    def _count_large_spec(self, spec: Spec | None, count: int) -> None:
        """Add `count` to the number of answers that contain a spec, if the spec is large."""
        if spec is None or not spec.env:  # only the environment can make a spec large
            return
        size = sum(len(key) + len(value) for key, value in spec.env)
        if size < _LARGE_SPEC_BYTES:
            return
        before = self._large_specs.get(spec, 0)
        after = before + count
        if after:
            self._large_specs[spec] = after
        else:
            del self._large_specs[spec]
        self._large_bytes += size * (bool(after) - bool(before))
