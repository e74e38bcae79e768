"""Generates a load of create requests, like many concurrent clients.

One Python process with the SDK cannot create sandboxes as fast as the control plane can. So the
load generator sends only the CreateSandbox calls, with the SDK's retry logic.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.bench.figures import Round, latencies_ms
from prism_cli.bench.target import Target
from prism_client.aio.operations import sandboxes
from prism_client.aio.options import make_request
from prism_contract.errors import PrismError

Item = TypeVar("Item")

#: Limit of concurrent calls at a fixed rate. A cluster that reaches it has stalled, and more calls
#: would only use memory.
_IN_FLIGHT_MAX: Final = 20_000


class Load:
    """Creates simulated sandboxes, and records which creates succeed.

    Args:
        target: The cluster.
        ready: Whether a create ends when the sandbox is READY, instead of after the commit.

    Attributes:
        ids: Ids of the acknowledged sandboxes.
        successes: For each successful create, the seconds from the start of the load to the
            response, and the latency.
        errors: Number of failed creates by reason.
    """

    def __init__(self, target: Target, *, ready: bool) -> None:
        self._target = target
        self._wait_until = pb.WAIT_UNTIL_READY if ready else pb.WAIT_UNTIL_COMMITTED
        self.ids: list[str] = []
        self.successes: list[tuple[float, float]] = []
        self.errors: Counter[str] = Counter()

    @contextmanager
    def _measured(self) -> Iterator[None]:
        """Measure the time of the block, and the CPU usage of this process."""
        self._started = time.perf_counter()
        cpu_s = time.process_time()
        yield
        cpu_s = time.process_time() - cpu_s
        self._client_cpu = cpu_s / (time.perf_counter() - self._started)

    def _make_request(self) -> pb.CreateSandboxRequest:
        request = make_request("host", self._target.options("fake"))
        request.wait_until = self._wait_until
        return request

    async def _create(self, request: pb.CreateSandboxRequest, due: float) -> None:
        """Create a sandbox. The latency is measured from the scheduled time `due`."""
        try:
            sandbox = await sandboxes.create(self._target.client.connection, request)
        except PrismError as error:
            self.errors[error.reason] += 1
            return
        now = time.perf_counter()
        self.ids.append(sandbox.id)
        self.successes.append((now - self._started, now - due))

    async def burst(self, count: int, in_flight: int) -> None:
        """Create sandboxes as fast as possible, with `in_flight` concurrent calls."""
        requests = [self._make_request() for _ in range(count)]
        with self._measured():
            await run_concurrently(
                requests, in_flight, lambda request: self._create(request, time.perf_counter())
            )

    async def keep_rate(self, rate: int, seconds: float) -> None:
        """Create sandboxes at a fixed rate, however long the calls take."""
        in_flight_limit = asyncio.Semaphore(_IN_FLIGHT_MAX)

        async def create(due: float) -> None:
            async with in_flight_limit:
                await self._create(self._make_request(), due)

        with self._measured():
            async with asyncio.TaskGroup() as group:
                for number in range(max(1, round(rate * seconds))):
                    due = self._started + number / rate
                    await asyncio.sleep(max(0.0, due - time.perf_counter()))
                    group.create_task(create(due))

    def result(self) -> Round:
        """Return the figures, and check that no acknowledged sandbox is lost."""
        took_s = max((at for at, _ in self.successes), default=0.0)
        figures = {"created_per_s": len(self.ids) / took_s if took_s else 0.0, "took_s": took_s}
        figures |= latencies_ms([latency for _, latency in self.successes])
        errors = Counter(self._target.count_errors(self.ids, self.errors.total()))
        return Round(figures, dict(self.errors + errors), self._client_cpu)


async def run_concurrently(
    items: Iterable[Item], in_flight: int, work: Callable[[Item], Awaitable[object]]
) -> None:
    """Call `work` for all items, with at most `in_flight` calls at the same time."""
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await work(item)

    async with asyncio.TaskGroup() as group:
        for _ in range(in_flight):
            group.create_task(worker())
