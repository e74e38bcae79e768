"""The parts of histories that depend on the kernel, for `make cgroup2`.

All checks share one cluster, because an emulated machine is slow to start one.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from tests import needs
from tests.integration.filled_sandboxes import CHECK, FILL, run, workers
from tests.integration.replication import replicated
from tests.rigs import programs
from tests.rigs.cluster import Cluster
from tests.rigs.programs import ROOT

pytestmark = needs.sandboxes

#: Commands, and the files that each one changes.
_STEPS = {
    "echo 1 > a; echo 1 > b": ["a", "b"],
    "cat a": [],
    "echo 2 1<> a": ["a"],  # only the inode's times show this
    "mv b c; ln a d": ["b", "c", "d"],
}


async def check_the_readme(cluster: Cluster) -> None:
    command = [sys.executable, str(ROOT / "docs/examples/steps.py")]
    environment = {**programs.environment(), "PRISM_API": cluster.control.api}
    output = await asyncio.to_thread(subprocess.check_output, command, env=environment)
    assert output == b"42\n42\n"


async def check_the_log(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create(history="1h", node_selector={"n": "one"})
    for command, names in _STEPS.items():
        await run(sandbox, command)
        await replicated(cluster.prism, sandbox)
        step = (await sandbox.history())[-1]
        assert step.gap == ""
        assert step.changed_paths == [f"/workspace/{it}" for it in names]
    copy = await cluster.prism.create(snapshot=step.snapshot, node_selector={"n": "two"})
    assert await run(copy, "echo 3 >> a; cat c d; rm c") == "1\n2\n3\n"
    diff = await copy.diff()
    assert diff.changed == ["/workspace/a", "/workspace/d"]
    assert diff.removed == ["/workspace/c"]


async def check_the_workers(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create(history="1h", node_selector={"n": "one"})
    await run(sandbox, FILL)
    while len(steps := await sandbox.history()) < 2:  # each call waits for the step
        pass
    assert workers(cluster.agents["one"])
    assert len((await steps[1].diff()).added) == 302
    copy = await cluster.prism.create(snapshot=steps[1].snapshot, node_selector={"n": "two"})
    assert await run(copy, CHECK) == await run(sandbox, CHECK)


@pytest.mark.timeout(1800)
async def test_the_readme_the_log_of_steps_and_workers_work_on_this_kernel(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        for check in (check_the_readme, check_the_log, check_the_workers):
            await check(cluster)
            print(check.__name__, "has passed")
