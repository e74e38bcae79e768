"""Several agents share one large machine (docs/operations/nodes.md)."""

import os
from pathlib import Path

from prism_contract.limits import GIB
from tests import needs
from tests.integration.filled_sandboxes import run
from tests.rigs.cluster import Cluster

pytestmark = needs.sandboxes


async def test_agents_have_their_own_shares_and_survive_the_purge_of_another(
    tmp_path: Path,
) -> None:
    allowed = os.sched_getaffinity(0)
    cores = {"one": min(allowed), "two": max(allowed)}
    async with Cluster(tmp_path) as cluster:
        control = cluster.control
        prism = cluster.prism
        agents = cluster.agents
        for name, core in cores.items():
            prelude = f"import os; os.sched_setaffinity(0, [{core}])"
            await cluster.add_agents("--memory=2Gi", names=[name], prelude=prelude)
        for node in control.call("ListNodes").nodes:
            assert node.capacity.cpu_millicores == 1000
            assert node.capacity.memory_bytes == 2 * GIB
        lost, kept = [await prism.create(node_selector={"n": it}) for it in cores]
        users = "cat /proc/self/uid_map"
        assert await run(lost, users) != await run(kept, users)
        # A fork needs a mounted layer, and so the chunk server and a loop device of its agent.
        await run(kept, "echo kept > /file")
        await kept.snapshot("saved")
        fork = await prism.create(snapshot="saved", node_selector={"n": "two"})
        programs = agents["two"].supervised(kept.id)

        await agents["one"].clear()

        assert not agents["one"].supervised(lost.id)
        assert not agents["one"].cgroups(lost.id)
        assert agents["two"].supervised(kept.id) == programs
        assert agents["two"].cgroups(kept.id)
        new = await prism.create(snapshot="saved", node_selector={"n": "two"})
        for sandbox in (kept, fork, new):
            assert (await run(sandbox, "cat /file")).strip() == "kept"
