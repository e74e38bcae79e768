"""One node fetches an object from another region, and the other nodes wait for it."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from prism.image.v1 import image_pb2 as pb

from prism_contract.errors import CopyInProgressError, NotFoundError
from prism_control.data.copies import sources
from prism_control.data.copies.imports import RegionImports
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register


@pytest.mark.parametrize("has_arrived", [False, True])
async def test_a_second_node_fetches_only_after_the_first_has_given_up(
    monkeypatch: pytest.MonkeyPatch, has_arrived: bool
) -> None:
    leader = Leader()
    leader.run(register("n1"), register("n2"))
    first, second = map(leader.machine.find_node, ("n1", "n2"))
    found = pb.FindImageResponse(config=b"{}")
    row = replace(leader.save("app:1", id=sources.digest_of(found)), origin="east")
    found.content_digest = row.content[1]
    regions = Mock(search=AsyncMock(return_value=Mock(found=(found, Mock(region="east")))))
    waiting = {"sb-1", "sb-2"}
    imports = RegionImports(leader.api, Mock(), regions, lambda _, key: key in waiting)

    for _ in range(2):  # its own retry is no second transfer
        assert await imports.begin(row, first, ["sb-1"])
    with pytest.raises(CopyInProgressError, match="from the region east"):
        await imports.begin(row, second, ["sb-2"])
    waiting.remove("sb-1")
    answer = (pb.FindImageResponse(is_complete=True), first) if has_arrived else NotFoundError("no")
    monkeypatch.setattr(sources, "check_node_has_object", AsyncMock(side_effect=[answer] * 2))
    if has_arrived:  # its sandbox runs, but the catalogue does not know the replica yet
        with pytest.raises(CopyInProgressError):
            await imports.begin(row, second, ["sb-2"])
        monkeypatch.setattr("prism_control.data.copies.imports._REPORT_TIMEOUT_S", 0)
    assert await imports.begin(row, second, ["sb-2"])
