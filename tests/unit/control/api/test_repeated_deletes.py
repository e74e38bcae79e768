"""A delete succeeds if its first attempt was committed, but the answer was lost."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from prism.history.v1.history_pb2 import DeleteHistoryRequest
from prism.image.v1.image_pb2 import DeleteImageRequest
from prism.node.v1.node_group_pb2 import DeleteNodeGroupRequest
from prism.node.v1.node_pb2 import DeleteNodeRequest
from prism.recording.v1.recording_pb2 import DeleteRecordingRequest
from prism.snapshot.v1.snapshot_pb2 import DeleteSnapshotRequest

from prism_contract.errors import NotFoundError, OutcomeUnknownError
from prism_control.api.histories import HistoryServicer
from prism_control.api.images.service import ImageServicer
from prism_control.api.node_groups import NodeGroupServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.recordings import RecordingServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.calls.context import ApiContext
from prism_control.state.archive_commands import RemoveHistories
from tests.rigs.leader import CALL, Leader

Delete = Callable[[ApiContext], Awaitable[object]]

DELETES: dict[str, Delete] = {
    "image": lambda api: ImageServicer(api, Mock(), Mock()).DeleteImage(
        DeleteImageRequest(image="x"), CALL
    ),
    "node": lambda api: NodeServicer(api, Mock()).DeleteNode(DeleteNodeRequest(node="x"), CALL),
    "node group": lambda api: NodeGroupServicer(api).DeleteNodeGroup(
        DeleteNodeGroupRequest(name="x"), CALL
    ),
    "recording": lambda api: RecordingServicer(api).DeleteRecording(
        DeleteRecordingRequest(name="x"), CALL
    ),
    "snapshot": lambda api: SnapshotServicer(api, Mock(), Mock()).DeleteSnapshot(
        DeleteSnapshotRequest(name="x"), CALL
    ),
}


@pytest.mark.parametrize("kind", DELETES)
async def test_a_missing_object_is_an_error_only_if_no_attempt_can_have_removed_it(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_control.calls.forward._RETRY_PAUSE_S", 0)
    leader = Leader()
    with pytest.raises(NotFoundError):
        await DELETES[kind](leader.api)
    failures = [OutcomeUnknownError("the leader has changed")]

    def fail_once() -> None:
        if failures:
            raise failures.pop()

    api = replace(
        leader.api,
        read_barrier=AsyncMock(side_effect=fail_once),
        submit=AsyncMock(side_effect=lambda command, _size: fail_once() or leader.run_one(command)),
    )
    await DELETES[kind](api)
    assert not failures


async def test_a_repeated_delete_spares_an_older_history_of_the_same_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.calls.forward._RETRY_PAUSE_S", 0)
    rows = {
        key: Mock(id=key, owner="", create_ms=number) for number, key in enumerate(("old", "new"))
    }
    for row in rows.values():
        row.name = "x"
    leader = Leader()
    monkeypatch.setattr(type(leader.machine.histories), "of_owner", lambda *_: rows)

    def lose_answer(command: RemoveHistories, _size: int) -> None:
        del rows[command.sandbox_ids[0]]
        raise OutcomeUnknownError("the leader has changed")

    service = HistoryServicer(replace(leader.api, submit=AsyncMock(side_effect=lose_answer)))
    with pytest.raises(NotFoundError):
        await service.DeleteHistory(DeleteHistoryRequest(sandbox="y"), CALL)
    await service.DeleteHistory(DeleteHistoryRequest(sandbox="x"), CALL)
    assert list(rows) == ["old"]
