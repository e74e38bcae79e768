"""Integrations find the faults of sandboxes that they reach only over the network."""

from pathlib import Path

import pytest

from prism_client import ClusterFaultError
from prism_client.aio.sandbox import reference_of
from prism_client.integrations.faults import FaultLatch
from tests import needs
from tests.rigs.node_loss import run_lab

pytestmark = needs.sandboxes


async def test_a_probe_finds_that_a_reboot_has_ended_the_processes(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        running = await lab.prism.create()
        stopped = await lab.prism.create()
        without_programs = await lab.prism.create(env={"PATH": "/nowhere"})
        await stopped.stop()
        latch = FaultLatch()
        for each in (running, stopped, without_programs):
            await latch.probe(reference_of(each))
        latch.check()
        await lab.kill_node()
        await lab.agents["one"].start()
        await latch.probe(reference_of(running))
        with pytest.raises(ClusterFaultError, match=r"PROCESS_LOST|NODE_LOST"):
            latch.check()
