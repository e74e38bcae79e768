"""Sandboxes with a higher priority take the place of others, on a real cluster that is full."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_client import AsyncPrism, AsyncSandbox
from tests.integration import harness
from tests.integration.two_nodes import run_agents

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def full(
    cluster: harness.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[AsyncPrism]:
    """A cluster with room for two sandboxes."""
    control, directory = cluster.nodes[0], tmp_path_factory.mktemp("agents")
    agents = run_agents(control, directory, "--on-exit=delete", "--slots=2", names=["one"])
    async with agents, AsyncPrism(control.api) as made:
        yield made


async def _until(sandbox: AsyncSandbox, state: str) -> None:
    await harness.until_result(sandbox.info, lambda info: info.state == state)


async def test_interactive_sandbox_takes_the_place_of_the_newest_batch_job(
    full: AsyncPrism,
) -> None:
    old = await full.create(name="old", priority="batch")
    new = await full.create(name="new", priority="batch")
    await new.files.write("/result", "half")
    await new.start("trap 'echo asked > /asked; exit' TERM; touch /trapped; sleep 600 & wait")
    await new.run("until [ -e /trapped ]; do sleep 0.01; done")

    urgent = await full.create(name="urgent", priority="interactive")
    assert (await urgent.run("echo here")).stdout == "here\n"
    assert "takes the place of new" in (await urgent.info()).preemption
    info = await new.info()
    assert (info.state, info.reason) == ("QUEUED", "PREEMPTED")
    assert "sandbox urgent with the priority 100" in info.preemption
    assert (await old.info()).state == "READY"
    assert (await new.files.read("/asked")) == "asked\n", "its programs had time to end"

    await urgent.delete()
    assert (await new.run("cat /result")).stdout == "half", "it continues by itself, with its files"
    await old.delete()
    await new.delete()


async def test_preempted_sandboxes_can_begin_anew_or_be_deleted(full: AsyncPrism) -> None:
    anew = await full.create(name="anew", priority="batch", on_preemption="requeue")
    gone = await full.create(name="gone", priority="batch", on_preemption="delete")
    await anew.files.write("/result", "half")
    urgent = [await full.create(priority="normal") for _ in range(2)]
    await _until(gone, "DELETED")
    await _until(anew, "PENDING")
    await urgent[0].delete()
    assert not (await anew.run("cat /result")).stdout
    await urgent[1].delete()
    await anew.delete()


async def test_stopped_sandbox_gives_its_place_away_and_waits_for_another_one(
    full: AsyncPrism,
) -> None:
    stopped = await full.create(name="stopped")
    await stopped.files.write("/result", "kept")
    await stopped.stop()
    others = [await full.create() for _ in range(2)]
    restart = asyncio.get_running_loop().create_task(stopped.restart())
    await _until(stopped, "QUEUED")
    await others[0].delete()
    await restart
    assert (await stopped.run("cat /result")).stdout == "kept"
    await others[1].delete()
    await stopped.delete()
