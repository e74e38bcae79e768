"""At a limit, a create with a history is refused, and older sandboxes stay protected."""

from pathlib import Path

import pytest

from prism_client import QuotaExceededError
from tests import needs
from tests.integration.recoveries import drain
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

_SMALL = "from prism_control.state import {0}; {0}.{1} = 20_000"


async def check_refusals(cluster: Cluster, why: str) -> None:
    with pytest.raises(QuotaExceededError, match=why):
        await cluster.prism.create(on_node_loss="restore")
    with pytest.raises(QuotaExceededError, match=why):
        await cluster.prism.create(history="1h")
    await cluster.prism.create()


@pytest.mark.parametrize(
    ("table", "limit", "why"),
    [
        ("catalogue", "OWNER_BYTES_MAX", "cannot record more images and snapshots"),
        ("histories", "OWNER_HISTORIES_BYTES_MAX", "cannot record more histories"),
    ],
    ids=["catalogue", "histories"],
)
async def test_a_full_table_refuses_new_histories_and_stops_no_recovery(
    tmp_path: Path, table: str, limit: str, why: str
) -> None:
    prelude = _SMALL.format(table, limit)
    async with Cluster(tmp_path, prelude=prelude, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore", env={"A": "a" * 9000})
        await sandbox.exec("echo work > a", check=True)
        other = await cluster.prism.create()

        async def fill() -> None:
            for _ in range(20):
                await (other.snapshot() if table == "catalogue" else other.fork(1, history="1h"))

        with pytest.raises(QuotaExceededError, match=why):
            await fill()
        await drain(cluster, sandbox, 1)
        assert (await sandbox.exec("cat a")).stdout == "work\n"
        await check_refusals(cluster, why)


async def test_an_open_log_that_fills_the_quota_refuses_new_histories(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("head -c 2M /dev/urandom > a", check=True)
        await sandbox.history()  # waits until the step is stored
        cluster.run("project update default --snapshot-size 1Mi")
        wait_for(
            "a follower shows the size",
            lambda: cluster.control.call("GetProject").usage.snapshot_bytes > 2**21,
        )
        await check_refusals(cluster, "of them in histories")
