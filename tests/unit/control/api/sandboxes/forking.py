"""A leader whose node can fork sandboxes."""

from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_control.state.model import SandboxState
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register


class Forking(Leader):
    """A leader with the READY sandbox s1.

    Attributes:
        saved: The references of all snapshots that its agent has made.
    """

    def __init__(self) -> None:
        super().__init__()
        self.run(register())
        self.create_in_state(SandboxState.READY)
        self.saved: list[str] = []
        self.disk_bytes = 0
        self.agents["CreateSnapshot"] = self._save

    def _save(self, _node: str, request: Any) -> snapshot_pb2.Snapshot:
        self.saved.append(f"snapshot://{request.name}")
        lie = pb.SandboxSpec(env={"FROM": "the node"})
        return snapshot_pb2.Snapshot(
            id="snap-1",
            name=request.name,
            image_digest="sha256:1",
            disk_bytes=self.disk_bytes,
            spec=lie,
        )

    async def fork(self, sandbox: str = "s1", **fields: Any) -> list[pb.Sandbox]:
        request = pb.ForkSandboxRequest(sandbox=sandbox, **fields)
        return [*(await self.sandboxes.ForkSandbox(request, CALL)).sandboxes]
