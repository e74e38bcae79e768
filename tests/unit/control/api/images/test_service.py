"""ImageService: a new image takes its name from older ones."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.image.v1 import image_pb2 as pb

from prism_control.api.context import ApiContext
from prism_control.api.images.service import ImageServicer
from prism_control.api.projects.quota import StoredQuota
from prism_control.state import commands as c
from prism_control.state.model import NodeRow, ObservedState
from tests.unit.control.state.builders import Driver, create, register


async def test_new_image_takes_its_name_from_all_nodes_but_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    driver = Driver()
    driver.run(register("n1"), register("n2"), register("n3"))
    driver.run(create("s1"))
    driver.run(c.AssignSandboxes((c.Placement("s1", 1, "n1"),)))
    driver.report(ObservedState.READY)
    forgotten = []

    class Agent:
        def __init__(self, _api: object, node: NodeRow) -> None:
            self.node = node

        async def CommitSandbox(self, request: Any, **_: Any) -> pb.Image:
            # The node reports its new image before the call has ended.
            driver.run(c.SetNodeImages("n1", "i1", (request.image,)))
            driver.run(c.CordonNode("n1", True), c.CordonNode("n1", False))
            return pb.Image(digest="sha256:1")

        async def RemoveImage(self, request: pb.RemoveImageRequest, **_: Any) -> None:
            assert request.reference_only
            forgotten.append((self.node.id, request.image))

    async def barrier() -> None:
        pass

    api = cast("ApiContext", SimpleNamespace(machine=lambda: driver.machine, read_barrier=barrier))
    servicer = ImageServicer(api, StoredQuota(api), cast("Any", None))
    for module in ("service", "references"):
        monkeypatch.setattr(f"prism_control.api.images.{module}.agent_of", Agent)
    context = SimpleNamespace(time_remaining=lambda: 10.0)
    request = pb.CommitSandboxRequest(sandbox="s1", image="team/app:1")
    made = await servicer.CommitSandbox(request, cast("Any", context))
    assert made.digest == "sha256:1"
    assert sorted(forgotten) == [("n2", "team/app:1"), ("n3", "team/app:1")]
