"""The image of a spec: valid names, and which nodes have it."""

from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.agent.v1 import agent_pb2
from prism.image.v1 import image_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_common.errors import InvalidArgumentError
from prism_control.api.context import ApiContext
from prism_control.api.images.service import ImageServicer
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.sandboxes import specs
from prism_control.encoding.rows import node_labels, node_proto, spec_proto
from prism_control.scheduler.views import NodeView, shape_of
from prism_control.state import commands as c
from prism_control.state.model import NodeRow, NodeState, ObservedState, ResourceAmounts, RuntimeRow
from tests.unit.control.state.builders import Driver, create, register


def _node(*images: str, pulls: bool = False) -> NodeRow:
    register = agent_pb2.Register(images=images, labels={"disk": "ssd"}, pulls_images=pulls)
    return NodeRow(
        id="nd-1", name="n1", state=NodeState.READY, incarnation="i", address="127.0.0.1:7117",
        capacity=ResourceAmounts(8000, 2**34, 2**34, 100),
        runtimes=(RuntimeRow("namespaces", True),),
        labels=node_labels(register), version="1", lease_ms=1, heartbeat_ms=1, revision=1,
        create_ms=1, last_seen_ms=1,
    )  # fmt: skip


def test_sandbox_needs_a_node_with_its_image() -> None:
    host = shape_of(specs.parse_spec(sandbox_pb2.SandboxSpec()))
    python = shape_of(specs.parse_spec(sandbox_pb2.SandboxSpec(image="python:3.12")))
    has = NodeView(_node("python:3.12", "node"), ResourceAmounts(), "")
    assert has.matches(host)
    assert has.matches(python)
    lacks = NodeView(_node("python:3.11"), ResourceAmounts(), "")
    assert lacks.matches(host)
    assert not lacks.matches(python)
    assert lacks.refusal(python) == "has no image python:3.12, and cannot pull images"


def test_node_that_pulls_images_takes_sandboxes_with_any_image() -> None:
    python = shape_of(specs.parse_spec(sandbox_pb2.SandboxSpec(image="docker.io/python:3")))
    node = NodeView(_node("python:3", pulls=True), ResourceAmounts(), "")
    assert node.matches(python)
    assert node.has_image(python.image)
    empty = NodeView(_node(pulls=True), ResourceAmounts(), "")
    assert empty.matches(python)
    assert not empty.has_image(python.image)


def test_node_shows_images_in_their_own_field_and_not_as_labels() -> None:
    proto = node_proto(_node("b", "a"), ResourceAmounts(), 0)
    assert list(proto.images) == ["a", "b"]
    assert dict(proto.labels) == {"disk": "ssd"}
    assert not proto.pulls_images
    assert node_proto(_node(pulls=True), ResourceAmounts(), 0).pulls_images


def test_main_process_is_stored_and_returned() -> None:
    for image, args in (("nginx", []), ("nginx", ["--port", "80"]), ("host", ["uname"])):
        proto = sandbox_pb2.SandboxSpec(
            image=image, main_process=sandbox_pb2.MainProcess(args=args)
        )
        spec = specs.parse_spec(proto)
        assert spec.main_args == tuple(args)
        assert spec_proto(spec).main_process == proto.main_process
    assert not spec_proto(specs.parse_spec(sandbox_pb2.SandboxSpec())).HasField("main_process")


@pytest.mark.parametrize(
    ("image", "args", "reason"),
    [
        ("host", [], "the image host has no command"),
        ("nginx", ["a\0b"], "NUL"),
        ("nginx", ["x" * 40_000], "at most"),
    ],
)
def test_invalid_main_process_is_refused(image: str, args: list[str], reason: str) -> None:
    main = sandbox_pb2.MainProcess(args=args)
    with pytest.raises(InvalidArgumentError, match=rf"^spec\.main_process.*{reason}"):
        specs.parse_spec(sandbox_pb2.SandboxSpec(image=image, main_process=main))


@pytest.mark.parametrize("name", ["../etc", "a//b", "-x", ".new", "x" * 513, "a b", "é"])
def test_invalid_image_name_is_refused(name: str) -> None:
    with pytest.raises(InvalidArgumentError, match=r"^spec\.image: "):
        specs.parse_spec(sandbox_pb2.SandboxSpec(image=name))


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
