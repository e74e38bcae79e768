"""One fault in a cluster that clients use."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass
from typing import Final

from tests.nemesis.clients import Client, History
from tests.rigs.cluster import Cluster
from tests.rigs.faults import Fault, heal

CLIENTS: Final = 8
#: Each round uses new names. Every history is then short enough to check.
NAMES_A_ROUND: Final = 24
CALM_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class FaultResult:
    """What happened during a fault.

    Attributes:
        description: What was done to which control node.
        duration_s: How long the fault lasted.
        answers: Number of answers that clients got meanwhile.
        healed_s: Time from the end of the fault until all nodes reported the same leader.
        had_effect: Whether the fault had an effect.
    """

    description: str
    duration_s: float
    answers: int
    healed_s: float
    had_effect: bool


async def run_fault(
    cluster: Cluster,
    fault: Fault,
    history: History,
    prefix: str,
    rng: random.Random,
    duration_s: float,
) -> FaultResult:
    """Inject a fault while clients create, read and delete sandboxes, and heal it.

    Args:
        cluster: A healthy cluster with hosts.
        fault: The fault.
        history: Gets the answers of the clients.
        prefix: The names of the sandboxes begin with it.
        rng: Chooses what the clients do, and the victims.
        duration_s: How long the fault lasts, if it does not need more time to have an effect.
    """
    stop = asyncio.Event()
    names = [f"{prefix}-{i:04}" for i in range(NAMES_A_ROUND)]
    apis = [node.api for node in cluster.nodes]
    clients = [Client(apis, history, rng.randrange(2**32)) for _ in range(CLIENTS)]
    async with asyncio.TaskGroup() as tasks:
        for client in clients:
            tasks.create_task(client.run(names, stop))
        await asyncio.sleep(CALM_S)
        active = await asyncio.to_thread(fault, cluster, rng)
        duration_s = max(duration_s, active.duration_min_s)
        before = len(history.successes)
        await asyncio.sleep(duration_s)
        answers = len(history.successes) - before
        had_effect = await asyncio.to_thread(active.had_effect)
        await asyncio.to_thread(heal, cluster)
        await asyncio.to_thread(cluster.wait_running)
        healed_s = await asyncio.to_thread(cluster.wait_healthy, 30.0)
        stop.set()
    # The last answers show whether something was lost.
    await Client(apis, history, rng.randrange(2**32)).read(names)
    return FaultResult(active.description, duration_s, answers, healed_s, had_effect)
