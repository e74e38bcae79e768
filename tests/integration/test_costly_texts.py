"""No texts of a project's steps stall its node."""

import asyncio
import time
from pathlib import Path

import psutil

from prism_client import AsyncPrism, AsyncSandbox
from tests import needs
from tests.integration.filled_sandboxes import workers
from tests.rigs.cluster import Cluster

pytestmark = needs.sandboxes

_LINES = "\n".join(f"Z{it:07}" for it in range(7000))
_NAME = "Z0000042 " + "abcdefgh'… (1" * 32


async def test_a_variable_with_many_lines_does_not_stall_a_node(tmp_path: Path) -> None:
    async def attack(sandbox: AsyncSandbox) -> None:
        for number in range(4):
            await sandbox.start_exec(["sh", "-c", "sleep 600", f"{number} {_NAME}"])
        for _ in range(3):
            await sandbox.exec(["true"], check=True)
        programs = (await sandbox.history())[-1].programs
        assert "*** abcdefgh" in programs[0]

    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.control.call("CreateProject", name="other")
        agent = psutil.Process(cluster.agents["one"].pid)
        sandboxes = [
            await cluster.prism.create(
                history="1h", env={"LINES": _LINES}, cpu="20m", memory="64Mi"
            )
            for _ in range(32)
        ]
        async with AsyncPrism(cluster.control.api, project="other") as prism:
            neighbour = await prism.create(cpu="100m", memory="64Mi")
            before_s = agent.cpu_times().user
            longest_s = 0.0
            async with asyncio.TaskGroup() as tasks:
                attacks = {tasks.create_task(attack(it)) for it in sandboxes}
                while attacks:
                    began_s = time.monotonic()
                    await neighbour.exec(["true"], check=True)
                    longest_s = max(longest_s, time.monotonic() - began_s)
                    _, attacks = await asyncio.wait(attacks, timeout=0.1)
                    used_s = agent.cpu_times().user - before_s
                    assert used_s < 20
        print(f"the neighbour's longest exec: {longest_s:.2f} s; the agent's CPU: {used_s:.2f} s")
        assert workers(cluster.agents["one"])


async def test_output_of_single_bytes_is_read_and_redacted_in_a_worker(tmp_path: Path) -> None:
    program = """
import os, time
for n in range(9000): os.write(1 + n % 2, b'.'); time.sleep(0.0001)
os.write(1, os.environ['KEY'].encode())
"""
    prelude = "from prism_agent.data.workers import allowance; allowance.SMALL_CPU_S = 0"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        await cluster.prism.secrets.create("KEY", "hunter2hunter2")
        sandbox = await cluster.prism.create(history="1h", secrets=["KEY"])
        await sandbox.exec(["python3", "-c", program], check=True)
        output = (await sandbox.history())[-1].output
        assert output.count(".") == 9000
        assert output.strip(".") == "***"
