"""Some simulated sandboxes also mount the name of their image, with the agent's real code.

Such a mount outlives the pin of a snapshot, and forks inherit it. Its data must stay readable.
"""

import asyncio
from types import SimpleNamespace
from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.cluster.assignments import to_wanted
from prism_agent.data.images.store import ImageStore
from prism_agent.sandboxes.mounts import MountedImages
from prism_contract.errors import WrongStateError
from prism_control.encoding.rows import assignment_proto
from prism_control.state.model import SandboxRow


def add_mount(request: sandbox_pb2.CreateSandboxRequest) -> None:
    """Give each third sandbox a mount."""
    if sum(request.name.encode()) % 3 == 0:
        request.spec.mounts.add(image=request.spec.image, path="/data")


def _handle(row: SandboxRow) -> Any:
    sent = assignment_proto(row, with_spec=True)
    return SimpleNamespace(spec=sent.spec, record=SimpleNamespace(wanted=to_wanted(sent)))


async def fetch_mounts(mounted: MountedImages, sandbox: Any) -> None:
    """Get what a sandbox mounts. As on a real node, a new pin cancels the pull."""
    while mounted.find(handle := _handle(sandbox.row)) is None:
        pins = sandbox.row.spec.image_mounts
        try:
            async with asyncio.TaskGroup() as group:
                pulling = group.create_task(mounted.pull(handle, lambda _: None))
                while not pulling.done() and sandbox.row.spec.image_mounts == pins:
                    await asyncio.wait([pulling], timeout=0.05)
                pulling.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None


def read_mounts(mounted: MountedImages, row: SandboxRow, images: ImageStore) -> None:
    """Read all data that a sandbox mounts. This blocks until that has come."""
    if (found := mounted.find(_handle(row))) is None:
        raise WrongStateError("a mounted image was deleted")
    for image in found.values():
        saved: list[Any] = [each.blob for each in image.saved]
        for blob in map(images.chunks.open, [*image.layers, *saved]):
            b"".join(images.fetcher.read_content(blob))
