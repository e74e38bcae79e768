"""Logins take turns, so that nobody can block those of other people."""

import asyncio

import pytest

from prism_contract.errors import TooManyCallsError
from prism_control.api.login import call_queue
from prism_control.api.login.call_queue import ProviderCallQueue, last_public_address

GATEWAY = "ipv4:10.0.0.9:5000"


class Bench:
    """Calls that keep their turn until the test ends them."""

    def __init__(self) -> None:
        self.turns = ProviderCallQueue()
        self.order: list[str] = []
        self._ends: asyncio.Queue[None] = asyncio.Queue()

    async def call(self, name: str, peer: str, http_client: str = "") -> None:
        async with self.turns.take(peer, http_client):
            self.order.append(name)
            await self._ends.get()

    async def start(self, name: str, peer: str, http_client: str = "") -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(self.call(name, peer, http_client))
        await settle()
        return task

    async def end(self, count: int) -> None:
        for _ in range(count):
            self._ends.put_nowait(None)
            await settle()


async def settle() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_queue, "_CALLS_MAX", 2)
    monkeypatch.setattr(call_queue, "_WAITING_MAX", 6)


@pytest.mark.parametrize("is_behind_gateway", [False, True])
async def test_a_person_is_next_although_another_client_makes_many_calls(
    is_behind_gateway: bool,
) -> None:
    def origin(client: str) -> tuple[str, str]:
        return (GATEWAY, client) if is_behind_gateway else (f"ipv4:{client}:80", "")

    bench = Bench()
    tasks = [await bench.start("bad", *origin("192.0.2.1")) for _ in range(20)]
    refused = [task for task in tasks if task.done()]
    assert len(refused) == 12
    assert all(isinstance(task.exception(), TooManyCallsError) for task in refused)
    tasks.append(await bench.start("good", *origin("192.0.2.2")))
    assert not tasks[-1].done()
    await bench.end(2)
    assert "good" in bench.order
    await bench.end(20)
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_invented_http_clients_give_no_more_turns() -> None:
    bench = Bench()
    bad = [await bench.start("bad", "ipv4:192.0.2.1:80", f"8.8.8.{n}") for n in range(20)]
    good = await bench.start("good", "ipv4:192.0.2.2:80")
    await bench.end(2)
    assert "good" in bench.order
    for task in (*bad, good):
        task.cancel()
    await asyncio.gather(*bad, good, return_exceptions=True)
    later = [await bench.start("later", GATEWAY) for _ in range(2)]
    assert bench.order.count("later") == 2, "cancelled calls give their turns back"
    await bench.end(len(later))


def test_the_client_of_a_gateway_cannot_choose_its_address() -> None:
    for addresses, expected in {
        "": "",
        "10.0.0.5": "10.0.0.5",
        "8.8.4.4": "8.8.4.4",
        "8.8.4.4, 8.8.8.8, 10.0.0.5": "8.8.8.8",
        "10.0.0.5, 10.0.0.6": "10.0.0.6",
        "2a00:1450::1234, 10.0.0.5": "2a00:1450::/64",
        "::ffff:8.8.4.4": "8.8.4.4",
        "8.8.8.8, unknown": "unknown",
    }.items():
        assert last_public_address(addresses) == expected
