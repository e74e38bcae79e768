"""An answer waits for a second copy, and for nothing else (docs/adr/0200)."""

import asyncio
import time
from pathlib import Path

import pytest

from prism_client import AsyncSandbox, PrismError
from tests import needs
from tests.integration.recoveries import QUICK_REPORTS, HistoryLab, held, recovered
from tests.integration.replication import replicated
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes


async def test_only_a_command_that_changes_something_waits_for_the_replica(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(1)
        lab.switch(owner, "mute").touch()
        reads = [await sandbox.exec("cat a") for _ in range(3)]
        edit = await held(sandbox.exec("echo 2 >> a"))
        await lab.lose(owner)
        assert (await edit).step > reads[-1].step
        assert await recovered(sandbox) == "12"
        await sandbox.restore(reads[-1].step)  # this step was lost
        assert await recovered(sandbox) == "1"


async def test_a_peer_stands_in_for_the_store_until_that_is_back(
    tmp_path: Path, slack: int
) -> None:
    with run_object_store() as store:
        async with HistoryLab(
            tmp_path, store, 4 * slack, nodes=3, control_prelude=QUICK_REPORTS
        ) as lab:
            sandbox, owner = await lab.episode(1)
            store.fault = "refuses"
            await sandbox.exec("echo 2 >> a")
            assert len(lab.holders()) == 2
            store.fault = ""
            wait_for("the peer's replica is removed", lambda: lab.holders() == [owner])

            store.fault = "refuses"
            await sandbox.exec("echo 3 >> a")
            await lab.lose(owner)
            assert await recovered(sandbox) == "123"


async def test_commands_go_on_without_a_second_place_and_a_further_loss_is_an_error(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack, control_prelude=QUICK_REPORTS) as lab:
        sandbox, owner = await lab.episode(1)
        await lab.lose(peer := lab.other(owner))
        await sandbox.exec("echo 2 >> a")
        wait_for("it is shown", lambda: "go on without a second copy" in lab.run("info"))
        await lab.lose(owner)
        await lab.agents[peer].start()
        wait_for("it waits", lambda: f"node {owner}, which is LOST" in lab.row(sandbox).message)
        lab.control.call("DeleteNode", node=owner, force=True)
        with pytest.raises(PrismError) as lost:
            await sandbox.exec("cat a")
        assert lost.value.cause == "HISTORY_LOST"
        assert lost.value.origin == "cluster"


async def test_commands_after_a_recovery_on_the_last_node_do_not_wait_for_the_lost_one(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(1)
        # The recovery then writes to an open log whose replica is on the lost node.
        with lab.only(lab.other(owner)):
            neighbour = await lab.prism.create(on_node_loss="restore")
        await neighbour.exec("echo 1 >> a")
        await replicated(lab.prism, neighbour)
        await lab.lose(owner)
        async with asyncio.timeout(30 * slack):
            await sandbox.exec("echo 2 >> a")
        assert await recovered(sandbox) == "12"


async def test_all_logs_of_a_project_share_ten_writes_a_second(tmp_path: Path) -> None:
    async def edit(sandbox: AsyncSandbox) -> None:
        for _ in range(10):
            await sandbox.exec("echo >> a", check=True)

    own_logs = "from prism_control.state import logs; logs.STREAMS_MAX = 1"
    with run_object_store() as store:
        async with HistoryLab(tmp_path, store, 60, nodes=1, control_prelude=own_logs) as lab:
            sandboxes = [(await lab.episode(1))[0] for _ in range(3)]
            began_s = time.monotonic()
            before = len(store.sizes())
            await asyncio.gather(*map(edit, sandboxes))
            assert 30 <= len(store.sizes()) - before <= 2 + 10 * (time.monotonic() - began_s)
