"""How the leader lets nodes make replicas."""

import asyncio
from unittest.mock import Mock

from prism_control.data.replicator import Replicator
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register
from tests.rigs.waiting import until
from tests.unit.control.scheduler.harness import LABELS


async def test_a_removal_ends_a_copy_and_the_right_of_its_node() -> None:
    leader = Leader()
    leader.run(register("n1", labels=LABELS), register("n2", labels=LABELS))
    leader.agents["PullImage"] = lambda *_: asyncio.Future()
    row = leader.save("app:1", "n1", copies=2)
    replicator = Replicator(leader.api, leader.copies, tuple, Mock())
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(replicator.run())
        await until(lambda: row.reference in leader.copies.needs(leader.machine, "n2"))
        leader.remove(row)
        await until(lambda: not replicator.is_replicating(row.reference))
        assert not leader.copies.needs(leader.machine, "n2")
        running.cancel()
