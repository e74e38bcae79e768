"""AuthFailureLimiter: which answers are late, and for how many senders at the same time."""

from __future__ import annotations

import asyncio
import socket
from unittest.mock import AsyncMock

from prometheus_client import CollectorRegistry

from prism_contract.errors import UnauthenticatedError
from prism_control.api.access.wrong_tokens import AuthFailureLimiter
from prism_control.metrics import AccessMetrics
from prism_daemon_base.grpc_server.connection import peer_of

ERROR = UnauthenticatedError("the token is unknown")


class Bench:
    """A limit with a clock that the test moves."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.sleep = AsyncMock()
        self.limit = AuthFailureLimiter(
            AccessMetrics(CollectorRegistry()), lambda: self.now_s, self.sleep
        )

    async def late(self, *peers: str) -> int:
        """Send a wrong token from each peer at once, and return how many answers are late."""
        self.sleep.reset_mock()
        await asyncio.gather(*(self.limit.refuse(peer, ERROR) for peer in peers))
        return self.sleep.await_count


async def test_ipv6_network_counts_as_one_address_and_its_allowance_comes_back() -> None:
    bench = Bench()
    assert await bench.late(*(f"ipv6:%5B2001:db8::{n + 1:x}%5D:1" for n in range(101))) == 1
    assert await bench.late("ipv6:%5B2001:db8:0:1::1%5D:1") == 0
    bench.now_s = 2.0
    assert await bench.late(*["ipv6:%5B2001:db8::1%5D:1"] * 3) == 1


async def test_ipv4_clients_of_an_ipv6_listener_do_not_count_as_one_address() -> None:
    peers = [peer_of(socket.AF_INET6, (f"::ffff:10.0.0.{n}", 1, 0, 0)) for n in range(101)]
    assert await Bench().late(*peers) == 0


async def test_neither_waiting_answers_nor_addresses_can_use_up_the_memory() -> None:
    bench = Bench()

    async def let_all_begin(_: float) -> None:
        await asyncio.sleep(0)

    bench.sleep.side_effect = let_all_begin
    assert await bench.late(*["ipv4:10.1.0.0:1"] * 2200) == 2000
    await bench.late(*(f"ipv4:10.0.{n >> 8}.{n & 255}:1" for n in range(10_000)))
    assert await bench.late("ipv4:10.1.0.0:1") == 0, "it is forgotten"
