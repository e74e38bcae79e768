"""A start that waits long for the copy of an image's files into a volume."""

import asyncio
import fcntl
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.volumes import FILL_LOCKS
from prism_client.spec_texts import parse_mount
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import agent_with
from tests.rigs.agent.steps import READY, kill_and_restart
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.image_builder import busybox_image, directory, file, layer
from tests.rigs.registry import Registry
from tests.rigs.waiting import until

pytestmark = [
    needs.root,
    needs.cgroups,
]


def waiting(agent: AgentProcess) -> set[str]:
    """Return the pids of the launchers that wait for the lock of a volume."""
    inode = (agent.data_dir / FILL_LOCKS).stat().st_ino
    rows = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    return {row[5] for row in rows if row[1] == "->" and row[6].endswith(f":{inode}")}


async def test_a_slow_copy_delays_no_other_start_and_survives_a_kill(
    control_plane: FakeControlPlane, registry: Registry, tmp_path: Path
) -> None:
    files = layer([each for it in "abc" for each in (directory(it), file(f"{it}/of-{it}"))])
    spec = sandbox_pb2.SandboxSpec(
        image=registry.push(busybox_image(tmp_path / "layout", layers=[files]), "agent/slow:1"),
        mounts=[parse_mount("/a:seal"), parse_mount("/c")],
    )
    spec.volumes.add(name="b", path="/b", volume_id="vol-b", size_bytes=32 * MIB)
    async with agent_with("namespaces", control_plane, tmp_path, "--max-starts=1") as agent:
        with await asyncio.to_thread((agent.data_dir / FILL_LOCKS).open, "w") as locks:
            fcntl.lockf(locks, fcntl.LOCK_EX)  # as if another sandbox copied a large directory
            for name in ("kept", "deleted"):
                control_plane.assign(name, spec=spec)
            await until(lambda: len(waiting(agent)) == 2)
            await control_plane.delete("deleted", grace_s=0)
            await control_plane.create("other")
            assert len(waiting(agent)) == 1
            await kill_and_restart(agent, control_plane)
        await control_plane.wait_for("kept", READY)
        # The first start has ended between /a and /c. It does not count.
        assert await agent.sh("kept", "touch /a/new; echo /[abc]/*") == (
            "/a/new /a/of-a /b/of-b /c/of-c"
        )
