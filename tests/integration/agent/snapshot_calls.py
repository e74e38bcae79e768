"""Calls that save the files of a sandbox at its agent, as a snapshot or as an image."""

from typing import Any

from prism.agent.v1 import agent_pb2
from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2 as pb

from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import READY
from tests.rigs.fakes.control_plane import FakeControlPlane


async def save(agent: AgentProcess, sandbox: str, name: str, **fields: Any) -> pb.Snapshot:
    request = pb.CreateSnapshotRequest(sandbox=sandbox, name=name, **fields)
    return await agent.snapshots.CreateSnapshot(request, timeout=60)


async def remove(agent: AgentProcess, name: str) -> None:
    await agent.snapshots.DeleteSnapshot(pb.DeleteSnapshotRequest(name=name), timeout=60)


async def restore(control_plane: FakeControlPlane, sandbox: str, name: str, start: int) -> str:
    """Restore a running sandbox as the leader does, and return why that has failed."""
    image = f"snapshot://{name}"
    wanted = agent_pb2.Restore(pin=image, image=image)
    spec = control_plane.assignments[sandbox].spec
    control_plane.assign(sandbox, spec=spec, epoch=start, restore=wanted)
    await control_plane.wait(lambda: control_plane.reports[sandbox].epoch == start)
    report = await control_plane.wait_for(sandbox, READY)
    assert (report.restored_epoch == start) != bool(report.restore_failure)
    return report.restore_failure


async def commit(agent: AgentProcess, sandbox: str, image: str, *changes: str) -> image_pb2.Image:
    request = image_pb2.CommitSandboxRequest(sandbox=sandbox, image=image, changes=changes)
    return await agent.images.CommitSandbox(request, timeout=60)
