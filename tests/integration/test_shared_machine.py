"""Several agents share one large machine (docs/operations/scale.md)."""

import contextlib
import os
from pathlib import Path

from prism_client import AsyncPrism
from prism_contract.limits import GIB
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess
from tests.integration.test_catalogue import pytestmark
from tests.integration.test_layers import run

__all__ = ["pytestmark"]


async def test_agents_have_their_own_shares_and_survive_the_purge_of_another(
    tmp_path: Path,
) -> None:
    allowed = os.sched_getaffinity(0)
    cores = {"one": min(allowed), "two": max(allowed)}
    async with contextlib.AsyncExitStack() as stack:
        control = stack.enter_context(harness.cluster(tmp_path / "control", 1)).leader()
        agents = {}
        for name, core in cores.items():
            flags = f"--name={name}", f"--label=n={name}", "--runtime=namespaces", "--memory=2Gi"
            agent = AgentProcess(tmp_path / name, control.api, *flags)
            agent.program = f"import os; os.sched_setaffinity(0, [{core}]); {agent.program}"
            agents[name] = await stack.enter_async_context(running(agent))
        control.wait_for_nodes(2)
        for node in control.call("ListNodes").nodes:
            assert node.capacity.cpu_millicores == 1000
            assert node.capacity.memory_bytes == 2 * GIB
        prism = await stack.enter_async_context(AsyncPrism(control.api, request_timeout=60))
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
