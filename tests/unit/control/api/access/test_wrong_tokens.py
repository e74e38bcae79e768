"""WrongTokens: which answers are late, and for how many senders at the same time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from prometheus_client import CollectorRegistry

from prism_common.errors import UnauthenticatedError
from prism_control.api.access import wrong_tokens
from prism_control.api.access.wrong_tokens import WrongTokens
from prism_control.metrics import AccessMetrics

ERROR = UnauthenticatedError("the token is unknown")


class Bench:
    """A limit with a clock that the test moves. Delayed answers wait for the end of the test."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks
        self.now_s = 0.0
        self.end = asyncio.Event()
        metrics = AccessMetrics(CollectorRegistry())
        self.limit = WrongTokens(metrics, lambda: self.now_s, self._wait)

    async def _wait(self, _: float) -> None:
        await self.end.wait()

    async def is_late(self, peer: str) -> bool:
        """Send a wrong token, and return whether the answer is late."""
        refusing = self._tasks.create_task(self.limit.refuse(peer, ERROR))
        await asyncio.sleep(0)
        return not refusing.done()


@asynccontextmanager
async def opened() -> AsyncIterator[Bench]:
    async with asyncio.TaskGroup() as tasks:
        bench = Bench(tasks)
        yield bench
        bench.end.set()


async def test_ipv6_network_counts_as_one_address_and_its_allowance_comes_back() -> None:
    async with opened() as bench:
        late = [await bench.is_late(f"ipv6:%5B2001:db8::{n + 1:x}%5D:1") for n in range(101)]
        assert late[-1]
        assert not await bench.is_late("ipv6:%5B2001:db8:0:1::1%5D:1")
        bench.now_s = 2.0
        late = [await bench.is_late("ipv6:%5B2001:db8::1%5D:1") for _ in range(3)]
        assert late == [False, False, True]


async def test_only_some_answers_wait_so_that_they_cannot_use_up_the_memory() -> None:
    async with opened() as bench:
        late = [await bench.is_late("ipv4:10.0.0.1:1") for _ in range(2200)]
        assert late == [*[False] * 100, *[True] * 2000, *[False] * 100]


async def test_number_of_known_addresses_is_limited() -> None:
    async with opened() as bench:
        for number in range(wrong_tokens._ADDRESSES_MAX + 10):
            await bench.limit.refuse(
                f"ipv4:10.{number >> 16}.{number >> 8 & 255}.{number & 255}:1", ERROR
            )
        assert len(bench.limit._allowances) == wrong_tokens._ADDRESSES_MAX
