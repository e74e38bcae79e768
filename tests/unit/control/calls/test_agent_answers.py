"""One agent with a wrong answer is one node that has failed."""

from typing import Any

import pytest
from prism.image.v1 import image_pb2 as pb
from prism.project.v1 import project_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.limits import AMOUNT_MAX, MIB
from prism_control.api.images.service import ImageServicer
from prism_control.api.projects.service import ProjectServicer
from prism_control.calls.agent_answers import WrongAnswerError, check_answer
from prism_control.state.commands import SetNodeImages
from prism_control.state.nodes import Inventory, ReportedObject
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register

GOOD = {"digest": "sha256:a", "references": ["good"], "size_bytes": 5}


def with_liar(images: list[dict[str, Any]] | None) -> Leader:
    """Return a leader with an honest node, and one that lists these images."""
    leader = Leader()
    leader.run(register("n1"), register("n2"))
    honest = leader.machine.find_node("n1").address
    lie = None if images is None else pb.ListImagesResponse(images=images)
    leader.agents = {
        "ListImages": lambda at, _: pb.ListImagesResponse(images=[GOOD]) if at == honest else lie,
        "ListSnapshots": lambda *_: snapshot_pb2.ListSnapshotsResponse(),
    }
    return leader


@pytest.mark.parametrize(
    "images",
    [
        None,
        [{**GOOD, "size_bytes": -1}],
        [{**GOOD, "size_bytes": 2**63 - 1}],
        [{**GOOD, "copies": [{"create_time": {"seconds": 2**62}}]}],
        [{**GOOD, "copies": [{"create_time": {"nanos": -1}}]}],
        [{**GOOD, "references": ["x" * 2 * MIB]}],
        [{}] * 50_001,
        [{"references": [""] * 50_000}] * 10,
    ],
    ids=["damaged", "negative", "huge", "time", "nanos", "large", "many", "many in all"],
)
async def test_lists_go_on_without_the_node(images: list[dict[str, Any]] | None) -> None:
    leader = with_liar(images)
    service = ImageServicer(leader.api, leader.quota, leader.copies)
    listed = await service.ListImages(pb.ListImagesRequest(), CALL)
    assert list(listed.images) == [pb.Image(**GOOD)]
    assert [(each.node_id, each.reason) for each in listed.failures] == [("n2", "WRONG_ANSWER")]


async def test_the_sum_of_many_large_images_does_not_overflow() -> None:
    leader = with_liar([])
    large = (ReportedObject(f"app:{it}", False, AMOUNT_MAX, True, str(it)) for it in range(301))
    leader.run(SetNodeImages("n2", "i1", (), Inventory(tuple(large))))
    service = ProjectServicer(leader.api, lambda _: False)
    assert (await service.GetProject(project_pb2.GetProjectRequest(), CALL)).usage.images == 301


@pytest.mark.parametrize("size_bytes", [-1, AMOUNT_MAX + 1])
async def test_an_impossible_size_in_a_map_is_refused(size_bytes: int) -> None:
    with pytest.raises(WrongAnswerError, match="layer_bytes is out of range"):
        await check_answer(pb.PullImageResponse(layer_bytes={"sha256:a": size_bytes}), "n1")


async def test_a_spec_may_have_maps_and_a_negative_priority() -> None:
    spec = {"priority": -5, "env": {"A": "b"}, "devices": {"a.com/gpu": 1}, "ttl": {"seconds": 5}}
    await check_answer(snapshot_pb2.Snapshot(spec=spec), "n1")
