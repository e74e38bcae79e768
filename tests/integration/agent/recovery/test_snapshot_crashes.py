"""Kill the agent during a snapshot: the sandbox continues, and nothing half done is left."""

import os
from pathlib import Path
from typing import Final

import grpc.aio
import pytest
from prism.snapshot.v1 import snapshot_pb2 as pb

from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import MAIN, AgentProcess

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="without root, sandboxes have no disks")

#: An agent that kills itself when it has copied half of a disk, while the disk is frozen.
_KILLED: Final = """
import os, signal
from prism_agent.snapshots import store
def copy_half(source, target, on_part):
    target.write_bytes(b"half")
    os.kill(os.getpid(), signal.SIGKILL)
store.copy_disk = copy_half
from prism_agent.main import main
main()
"""


@pytest.mark.usefixtures("needs_sandboxes")
async def test_next_agent_lets_the_sandbox_write_again(
    control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    agent = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=namespaces")
    agent.program = _KILLED
    await agent.start()
    try:
        await control_plane.create("sb-1")
        with pytest.raises(grpc.aio.AioRpcError):
            await agent.snapshots.CreateSnapshot(pb.CreateSnapshotRequest(sandbox="sb-1", name="x"))
        await agent.wait()
        assert len(os.listdir(tmp_path / "data/snapshots")) == 1
        agent.program = MAIN
        await agent.start()
        result = await agent.run("sb-1", ["sh", "-c", "echo x > /file && sync && cat /file"])
        assert result.stdout == b"x\n"
        assert os.listdir(tmp_path / "data/snapshots") == []
        await agent.snapshots.CreateSnapshot(pb.CreateSnapshotRequest(sandbox="sb-1", name="x"))
    finally:
        await agent.clear()
