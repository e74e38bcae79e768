"""Generated calls on a real cluster, with a fault at each point between request and answer.

PRISM_SEED chooses other calls, and PRISM_ROUNDS repeats all faults.
"""

import asyncio
import contextlib
import itertools
import os
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from mcp import Client

from prism_client import SandboxRestoredError
from tests import needs
from tests.integration.node_loss import front_ends
from tests.integration.node_loss.model import CALLS, ContractError, Model
from tests.integration.node_loss.rounds import (
    FRONT_END_CASES,
    RESTORES,
    begin_models,
    run_engine,
    run_round,
)
from tests.rigs.agent.points import POINTS
from tests.rigs.gateway import run_gateway
from tests.rigs.node_loss import FAULTS, run_lab
from tests.rigs.saved_images import BASE

pytestmark = needs.sandboxes

_SEED = int(os.environ.get("PRISM_SEED", "1"))
_ROUNDS = int(os.environ.get("PRISM_ROUNDS", "1"))


def _all_cases() -> Iterator[tuple]:
    cases = [*itertools.product(CALLS, POINTS)]
    chance = random.Random(_SEED)
    while True:
        yield from chance.sample(cases, len(cases))


@pytest.mark.timeout(900 * _ROUNDS)
async def test_no_fault_at_any_point_shows_a_caller_a_third_case(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        # Two faults together meet each call at each point.
        kinds = itertools.cycle((front_ends.Sdk, front_ends.SdkStream))
        count = len(CALLS) * len(POINTS) // 2
        models = await begin_models([next(kinds)(await lab.create()) for _ in range(count)])
        plan = _all_cases()
        for fault in FAULTS * _ROUNDS:
            await run_round(lab, fault, models, plan)
        for key, model in models.items():
            kinds = [it.kind for it in await lab.prism.history(key)]
            assert kinds.count("notice") == model.errors


@pytest.mark.parametrize(
    ("plant", "fault"), [("plant_early_answer", "kill"), ("plant_late_answer", "freeze")]
)
async def test_the_model_finds_a_planted_bug(
    tmp_path: Path, slack: int, plant: str, fault: str
) -> None:
    async with run_lab(tmp_path, slack, plant) as lab:
        models = await begin_models([front_ends.Sdk(await lab.create())])
        case = (Model.append, "ran")
        if plant == "plant_early_answer":  # the fault must come after that answer
            [(key, model)] = models.items()
            lab.hold(key, "ran")
            await model.append()
            case = (Model.look, "arrived")
        # If the lost answer has named a durable step, the SDK notices the loss before the model.
        found = "the model allows only|changes to its files are lost"
        with pytest.raises((ContractError, SandboxRestoredError), match=found):
            await run_round(lab, fault, models, iter([case]))


@needs.programs("docker")
@pytest.mark.timeout(900 * _ROUNDS)
async def test_each_front_end_keeps_the_contract(tmp_path: Path, slack: int) -> None:
    # Each blocking client needs a thread while its call is held.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
    async with run_lab(tmp_path, slack) as lab, contextlib.AsyncExitStack() as stack:
        api = lab.control.api
        gateway = stack.enter_context(run_gateway(api, prelude=RESTORES))
        host = stack.enter_context(run_engine(api, tmp_path))
        mcp = await stack.enter_async_context(Client(f"http://{gateway.address}/mcp"))
        fronts: list[front_ends.Shell] = []
        for _ in range(3):
            started = await front_ends.docker(host, "run", "-d", BASE, "sleep", "1000")
            container = await lab.prism.connect(started.stdout[:12])
            created = await mcp.call_tool("create_sandbox", {})
            of_mcp = await lab.prism.connect(created.content[0].text.split()[2])
            fronts += (
                front_ends.Rest((await lab.create()).id, gateway),
                front_ends.Prismctl((await lab.create()).id, api),
                front_ends.Mcp(of_mcp.id, mcp),
                front_ends.E2b(gateway.create(timeout=3600)),
                front_ends.Docker(container.id, host, container.name),
            )
        models = await begin_models(fronts)
        plan = itertools.chain((it for it in FRONT_END_CASES for _ in range(5)), _all_cases())
        for fault in ("kill", "kill", "drain", *FAULTS * (_ROUNDS - 1)):
            await run_round(lab, fault, models, plan)
