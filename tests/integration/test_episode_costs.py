"""Counts what a graded episode asks of the control plane."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_cli.bench.episodes import Episodes, make_script, make_task
from prism_client.aio.options import SandboxOptions
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.waiting import wait_for

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.root,
]
GROUP = 4
#: The calls that this test and each client make now and then.
NOT_COUNTED = {"ListControlNodes", "ListSandboxes"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster of its own, whose counters show only these episodes."""
    async with Cluster(tmp_path_factory.mktemp("cluster"), agents=["one"]) as made:
        yield made


def count(leader: ControlNode) -> Counter[str]:
    """Return the calls so far by method, and the commands of the log by their queue."""
    wait_for("the reports of the node", lambda: not leader.call("ListSandboxes").sandboxes)
    counts = Counter[str]()
    sample = r'^(?:grpc_server_handled_total.*method|.*batcher_batch_size_sum.op)="(\w+)".* (.+)'
    for name, value in re.findall(sample, leader.get("/metrics")[1], re.MULTILINE):
        counts[name] += 0 if name in NOT_COUNTED else int(float(value))
    return counts


@pytest.mark.parametrize("options", [{}, {"on_node_loss": "restore"}], ids=["plain", "restorable"])
async def test_an_episode_needs_three_calls_and_eight_commands_of_the_log(
    cluster: Cluster, options: SandboxOptions
) -> None:
    episodes = Episodes(cluster.prism, await make_task(cluster.prism, {}), options)
    counts = []
    for size in (1, GROUP):  # the first episode also opens a log
        await episodes.run([make_script(0, it, 0, length=3) for it in range(size)], size)
        tally = episodes.take_tally()
        assert tally.graded == size, tally.errors
        assert tally.wrong == [], tally.errors
        counts.append(await asyncio.to_thread(count, cluster.nodes[0]))
    used = counts[1] - counts[0]
    # Both sandboxes are reported as READY and as DELETED. The node's log and inventory can change.
    assert used.pop("other") <= 4 * GROUP + 3
    assert used.pop("create") == 2 * GROUP
    assert used.pop("delete") == 2 * GROUP
    assert dict(used) == {
        "GetSnapshot": 1,
        "BatchCreateSandboxes": 1,
        "CreateSandbox": GROUP,
        "DeleteSandbox": 2 * GROUP,
    }
