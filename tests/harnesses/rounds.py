"""The rounds of `make harnesses`. All harnesses play at the same time, and share each fault."""

import asyncio
import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import psutil

from tests.harnesses.cluster import replace_node, set_switch
from tests.harnesses.episodes import RIGHT, SLEEP, WITH_SERVER, WRONG, Episode, Player
from tests.rigs.node_loss import Lab

#: The time between two kills in the rounds of the table.
_PERIOD_S: Final = 60
#: The model needs up to this time for a turn in these rounds, so that harnesses drift apart.
_THINK_S: Final = 5


@dataclass(frozen=True)
class Round:
    """When a node is killed: "never", "each minute", or "between" or "during" commands.

    With `is_back_first`, the node has started again before the next command.
    """

    kills: str
    has_switch: bool = False
    script: Sequence[str] = RIGHT
    is_back_first: bool = False


ROUNDS: Final = {
    "calm": Round("never"),
    "off-between": Round("between"),
    "off-reboot": Round("between", is_back_first=True),
    "off-during": Round("during"),
    "on-between": Round("between", has_switch=True),
    "on-during": Round("during", has_switch=True),
    "on-server": Round("between", has_switch=True, script=WITH_SERVER),
    "off": Round("each minute"),
    "on": Round("each minute", has_switch=True),
}


async def run_round(
    lab: Lab, players: Sequence[Player], plan: Round, count: int
) -> tuple[list[list[Episode]], list[str]]:
    """Return the episodes of each player, and the sandboxes that were killed."""
    await set_switch(lab, is_on=plan.has_switch)
    if plan.kills in ("between", "during"):
        return await _kill_at_second_command(lab, players, plan)
    # Some harnesses need a minute for their imports. The clock starts when all are at work.
    starting = set(players)
    has_begun = asyncio.Event()

    def arrive(player: Player) -> None:
        starting.discard(player)
        if not starting:
            has_begun.set()

    async def play(player: Player) -> list[Episode]:
        chance = random.Random(player.harness.name)

        async def think(_: int) -> None:
            arrive(player)
            await has_begun.wait()
            think_s = 0 if plan.kills == "never" else chance.uniform(0, _THINK_S)
            await asyncio.sleep(think_s)  # the time that a model takes

        scripts = itertools.islice(itertools.cycle((RIGHT, WRONG, RIGHT, RIGHT)), count)
        try:
            return [await player.play(script, think) for script in scripts]
        finally:
            arrive(player)

    playing = asyncio.gather(*map(play, players))
    await has_begun.wait()
    killed = []
    loop = asyncio.get_running_loop()
    due_s = loop.time() + _THINK_S
    while plan.kills != "never":
        await asyncio.wait([playing], timeout=due_s - loop.time())
        if playing.done():
            break
        due_s += _PERIOD_S
        killed += await lab.kill_node()
        await replace_node(lab)
    return await playing, killed


async def _kill_at_second_command(
    lab: Lab, players: Sequence[Player], plan: Round
) -> tuple[list[list[Episode]], list[str]]:
    arrivals = asyncio.Semaphore(0)
    may_run = asyncio.Event()
    has_run = asyncio.Event()
    is_killed = asyncio.Event()

    async def think(turn: int) -> None:
        if turn == 1:
            arrivals.release()
            await may_run.wait()
        elif turn == 2:  # also on a slow machine, the fault is in each episode
            has_run.set()
            await is_killed.wait()

    async def play(player: Player) -> list[Episode]:
        try:
            return [await player.play(plan.script, think)]
        finally:
            arrivals.release()

    playing = asyncio.gather(*map(play, players))
    for _ in players:
        await arrivals.acquire()
    if plan.kills == "during":
        may_run.set()
        while not (has_run.is_set() or playing.done() or _count_sleeps() >= len(players)):
            await asyncio.wait([playing], timeout=0.5)
    killed = await lab.kill_node()
    if plan.is_back_first:
        await replace_node(lab)
    is_killed.set()
    may_run.set()
    if not plan.is_back_first:
        await replace_node(lab)
    return await playing, killed


def _count_sleeps() -> int:
    return [it.info["cmdline"] for it in psutil.process_iter(["cmdline"])].count(list(SLEEP))
