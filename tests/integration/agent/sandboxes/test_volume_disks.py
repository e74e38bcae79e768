"""The disks of volumes: restarts of the agent, many mounts, and removal."""

import asyncio
import os
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.sandboxes.test_volumes import run, spec, volume
from tests.integration.agent.shared_fixtures import SHARED_LOOP
from tests.integration.agent.steps import (
    kill_and_restart,
    mounted_disks,
    wait_until,
)

pytestmark = [
    SHARED_LOOP,
    pytest.mark.skipif(os.geteuid() != 0, reason="without root, there are no volumes"),
]


async def test_a_restarted_agent_mounts_the_same_volume_again(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    await control_plane.create("d", spec=spec("/data"))
    await run(agent, "d", "echo before > /data/f")
    await kill_and_restart(agent, control_plane)
    await control_plane.create("e", spec=spec("/data"))
    await run(agent, "e", "echo after >> /data/f")
    assert await run(agent, "d", "cat /data/f") == "before\nafter"
    assert len(mounted_disks(agent.data_dir / "volumes")) == 1
    await control_plane.halt("d", grace_s=0)
    await control_plane.start_again("d")
    assert await run(agent, "d", "cat /data/f") == "before\nafter"


async def test_many_starts_and_ends_at_the_same_time_damage_nothing(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    async def use(name: str) -> None:
        await control_plane.create(name, spec=spec("/data"))
        await run(agent, name, f"echo {name} > /data/{name}")
        await control_plane.delete(name, grace_s=0)

    for number in range(4):
        await asyncio.gather(*(use(f"many{number}{letter}") for letter in "xyz"))
    await control_plane.create("last", spec=spec("/data"))
    assert await run(agent, "last", "ls /data | grep -c many; cat /data/many0x") == "12\nmany0x"


async def test_only_volumes_that_the_leader_does_not_list_are_removed(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    volumes: Path = agent.data_dir / "volumes"
    mounts = [volume("/old", "vol-old"), volume("/kept", "vol-kept")]
    await control_plane.create("f", spec=sandbox_pb2.SandboxSpec(volumes=mounts))
    await run(agent, "f", "echo 1 > /kept/f")
    await control_plane.delete("f", grace_s=0)
    control_plane.send_volumes("vol-kept", "vol-elsewhere")
    await wait_until(lambda: [each.name for each in volumes.iterdir()] == ["vol-kept"])
    await control_plane.create("g", spec=sandbox_pb2.SandboxSpec(volumes=mounts))
    assert await run(agent, "g", "ls /old /kept") == "/kept:\nf\n\n/old:"
