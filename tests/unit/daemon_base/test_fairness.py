"""One client cannot use up what all clients share."""

import asyncio

from prism_daemon_base.fairness import QuietOwners, SharedSlots
from tests.unit.memory import items_in


async def test_one_client_leaves_slots_for_others_and_gets_its_own_back() -> None:
    slots = SharedSlots(4)
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks, slots.turn("hostile"):
        async with slots.turn("hostile"):
            waiting = tasks.create_task(slots.turn("hostile").__aenter__())
            await asyncio.sleep(0)
            async with slots.turn("other"):
                assert not waiting.done()
        await waiting


async def test_clients_take_turns_and_a_cancelled_task_keeps_no_slot() -> None:
    slots = SharedSlots(1)
    served = []

    async def use(client: str) -> None:
        async with slots.turn(client):
            served.append(client)

    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        async with slots.turn("first"):
            tasks = [group.create_task(use(client)) for client in "xyaaabb"]
            await asyncio.sleep(0)
            tasks[0].cancel()  # while it waits
        tasks[1].cancel()  # when it has got the slot, but does not know that yet
    assert "".join(served) == "ababa"


def test_a_single_piece_of_work_beside_a_burst_is_quiet() -> None:
    owners = QuietOwners()
    burst = [owners.record("busy", number / 1000) for number in range(100)]
    assert not any(burst)
    assert owners.record("quiet", 0.1)
    assert not owners.record("busy", 0.101)
    assert not owners.record("quiet", 0.102), "it has just had work: this may be a burst"
    assert owners.record("quiet", 0.15)
    assert not owners.record("quiet", 2), "nobody else has work"


def test_few_owners_are_remembered() -> None:
    owners = QuietOwners()
    for number in range(5000):
        owners.record(f"project-{number}", 0)
    assert items_in(owners) <= 1000
