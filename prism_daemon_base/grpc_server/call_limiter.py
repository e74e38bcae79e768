"""Admission control: limits how many calls and request bytes may be in progress at once."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

from prism_contract import limits
from prism_contract.errors import TooManyCallsError
from prism_daemon_base.limit_use import LimitUse, fullest, of_projects

#: Range of the retry delay. The delay gives current calls time to end, and the jitter spreads the
#: retries.
_RETRY_AFTER_S: Final = (0.25, 0.75)


@dataclass(slots=True)
class _Usage:
    calls: int = 0
    size: int = 0


class CallLimiter:
    """Counts the calls in progress and their request bytes: by client, by project and in total.

    A client is one connection. The limits per client leave capacity for other clients in every
    queue behind the API; the total limits keep the memory of the process bounded. A project may use
    the share of the totals that `limits.project_limit` gives it, however many connections it opens.

    Args:
        calls_per_client_max: Maximum number of calls in progress for one client.
        calls_max: Maximum number of calls in progress for all clients together.
        bytes_per_client_max: Maximum total size of one client's requests in progress.
        bytes_max: Maximum total size of all requests in progress.
    """

    def __init__(
        self,
        *,
        calls_per_client_max: int = limits.CALLS_PER_CLIENT_MAX,
        calls_max: int = limits.CALLS_MAX,
        bytes_per_client_max: int = limits.CALL_BYTES_PER_CLIENT_MAX,
        bytes_max: int = limits.CALL_BYTES_MAX,
    ) -> None:
        self._calls_per_client_max = calls_per_client_max
        self._calls_max = calls_max
        self._bytes_per_client_max = bytes_per_client_max
        self._bytes_max = bytes_max
        self._clients: dict[str, _Usage] = {}
        self._projects: dict[str, _Usage] = {}
        self._total = _Usage()

    def acquire(self, client: str, size: int, project: str = "") -> None:
        """Count a new call. The caller must call `release` when the call has ended.

        Args:
            client: Client that made the call.
            size: Bytes of the request; 0 for a stream of requests, which are limited one by one.
            project: The project to which the call applies; empty for the default project.

        Raises:
            TooManyCallsError: A limit is reached; the call is not counted.
        """
        usage = self._clients.get(client)
        if usage is None:
            usage = self._clients[client] = _Usage()
        total = self._total
        if usage.calls >= self._calls_per_client_max:
            self._refuse(
                client, usage, f"this connection already has {usage.calls} calls in progress"
            )
        if total.calls >= self._calls_max:
            self._refuse(
                client, usage, f"all clients together have {total.calls} calls in progress"
            )
        if usage.calls and usage.size + size > self._bytes_per_client_max:
            self._refuse(
                client, usage, f"this connection already has {usage.size} request bytes in progress"
            )
        if total.calls and total.size + size > self._bytes_max:
            self._refuse(
                client, usage, f"all clients together have {total.size} request bytes in progress"
            )
        self._count_project(project, size, client, usage)
        usage.calls += 1
        usage.size += size
        total.calls += 1
        total.size += size

    def _count_project(self, project: str, size: int, client: str, usage: _Usage) -> None:
        """Count a call of a project, or refuse it."""
        own = self._projects.get(project)
        if own is None:
            own = self._projects[project] = _Usage()
        total = self._total
        if own.calls and (
            own.calls >= limits.project_limit(self._calls_max, total.calls - own.calls)
            or own.size + size > limits.project_limit(self._bytes_max, total.size - own.size)
        ):
            self._refuse(
                client,
                usage,
                f"the project {project or 'default'} already has {own.calls} calls with "
                f"{own.size} request bytes in progress",
            )
        own.calls += 1
        own.size += size

    @contextmanager
    def admit(self, client: str, size: int, project: str = "") -> Iterator[None]:
        """Count a call for the duration of the block. Arguments and errors are as for `acquire`."""
        self.acquire(client, size, project)
        try:
            yield
        finally:
            self.release(client, size, project)

    def release(self, client: str, size: int, project: str = "") -> None:
        """Stop counting a call. The arguments must be those given to `acquire`."""
        usage = self._clients[client]
        usage.calls -= 1
        usage.size -= size
        self._total.calls -= 1
        self._total.size -= size
        if not usage.calls:
            del self._clients[client]
        own = self._projects[project]
        own.calls -= 1
        own.size -= size
        if not own.calls:
            del self._projects[project]

    def calls_of(self, client: str) -> int:
        """Return how many calls a client has in progress."""
        usage = self._clients.get(client)
        return 0 if usage is None else usage.calls

    def limit_use(self, name: str) -> LimitUse:
        """Return the use of the limit that is nearest, in calls or in bytes."""
        projects = self._projects.items()
        clients = self._clients.values()
        most = max((it.calls for it in clients), default=0)
        return fullest(
            (
                of_projects(name, {key: it.calls for key, it in projects}, self._calls_max),
                of_projects(name, {key: it.size for key, it in projects}, self._bytes_max),
                LimitUse(name, most, self._calls_per_client_max),
            )
        )

    def _refuse(self, client: str, usage: _Usage, problem: str) -> None:
        if not usage.calls:
            del self._clients[client]
        raise TooManyCallsError(
            f"{problem}, which is the limit: wait for some of them to end, or use batch calls",
            retry_after_s=random.uniform(*_RETRY_AFTER_S),  # noqa: S311
        )
