"""A repeated delete accepts that its object is gone, and spares a newer one of the same name."""

import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from prism.history.v1.history_pb2 import DeleteHistoryRequest
from prism.image.v1.image_pb2 import DeleteImageRequest, DeleteImageResponse, Image, LogoutRequest
from prism.node.v1.node_group_pb2 import DeleteNodeGroupRequest
from prism.node.v1.node_pb2 import DeleteNodeRequest
from prism.project.v1.project_pb2 import DeleteProjectRequest
from prism.recording.v1.recording_pb2 import DeleteRecordingRequest
from prism.region.v1.region_pb2 import DeleteRegionRequest
from prism.secret.v1.secret_pb2 import DeleteSecretRequest
from prism.snapshot.v1.snapshot_pb2 import DeleteSnapshotRequest
from prism.volume.v1.volume_pb2 import DeleteVolumeRequest

from prism_contract.errors import NotFoundError, OutcomeUnknownError, WrongStateError
from prism_control.api.access import rules
from prism_control.api.histories import HistoryServicer
from prism_control.api.images.registries import RegistryServicer
from prism_control.api.images.service import ImageServicer
from prism_control.api.node_groups import NodeGroupServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.projects.service import ProjectServicer
from prism_control.api.recordings import RecordingServicer
from prism_control.api.regions.service import RegionServicer
from prism_control.api.secrets import SecretServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.api.volumes import VolumeServicer
from prism_control.calls.context import ApiContext
from prism_control.state.archive_commands import RemoveHistories
from prism_control.state.volumes import CreateVolume, RemoveVolume
from prism_daemon_base import caller
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import register
from tests.unit.control.api.named_objects import CREATES

Delete = Callable[[ApiContext], Awaitable[object]]

DELETES: dict[str, Delete] = {
    "DeleteImage": lambda api: ImageServicer(api, Mock(), Mock()).DeleteImage(
        DeleteImageRequest(image="x"), CALL
    ),
    "DeleteNode": lambda api: NodeServicer(api, Mock()).DeleteNode(
        DeleteNodeRequest(node="x", force=True), CALL
    ),
    "DeleteNodeGroup": lambda api: NodeGroupServicer(api).DeleteNodeGroup(
        DeleteNodeGroupRequest(name="x"), CALL
    ),
    "DeleteRecording": lambda api: RecordingServicer(api).DeleteRecording(
        DeleteRecordingRequest(name="x"), CALL
    ),
    "DeleteSnapshot": lambda api: SnapshotServicer(api, Mock(), Mock()).DeleteSnapshot(
        DeleteSnapshotRequest(name="x"), CALL
    ),
}
#: All removals by name.
REMOVALS: dict[str, Delete] = DELETES | {
    "DeleteProject": lambda api: ProjectServicer(api, lambda _: False).DeleteProject(
        DeleteProjectRequest(name="x"), CALL
    ),
    "DeleteRegion": lambda api: RegionServicer(api, Mock(), str, Mock(), Mock()).DeleteRegion(
        DeleteRegionRequest(name="x"), CALL
    ),
    "DeleteSecret": lambda api: SecretServicer(api).DeleteSecret(
        DeleteSecretRequest(name="x"), CALL
    ),
    "DeleteVolume": lambda api: VolumeServicer(api).DeleteVolume(
        DeleteVolumeRequest(name="x"), CALL
    ),
    "Logout": lambda api: RegistryServicer(api).Logout(
        LogoutRequest(registry="x.example", all_projects=True), CALL
    ),
}
#: The removals that do not compare times, with the reasons.
EXEMPT = {
    "BatchDeleteSandboxes": "has request ids",
    "DeleteSandbox": "has a request id",
    "RemoveFile": "has a request id",
    "DeleteHistory": "is repeated with an id, or refused",
    "RevokeToken": "is repeated with an id, or has its own tests",
    "DeleteControlNode": "members have no creation time, and the others have their data",
    "RevokeJoinTokens": "has no name, and loses no data",
}
METHODS = {path.rpartition("/")[2] for path in rules.ROLES}


@pytest.mark.parametrize(
    "method",
    sorted(it for it in METHODS - EXEMPT.keys() if re.search("Delete|Remove|Revoke|Logout", it)),
)
async def test_a_retry_removes_only_an_object_from_before_its_first_attempt(method: str) -> None:
    leader = Leader()
    leader.now_ms = time.time_ns() // 1_000_000 - 60_000
    CREATES[method](leader)
    entries = len(leader.log)
    # The object is newer than the first attempt, and then too close to it to tell.
    for age_ms in ("90000", "59000"):
        caller.first_attempt_s.set(caller.accept_retry_age(age_ms))
        with pytest.raises(WrongStateError) as refused:
            await REMOVALS[method](leader.api)
        assert refused.value.reason == "NEWER_THAN_REQUEST"
    assert len(leader.log) == entries
    caller.first_attempt_s.set(caller.accept_retry_age("30000"))
    await REMOVALS[method](leader.api)
    with pytest.raises(NotFoundError):
        await REMOVALS[method](leader.api)


@pytest.mark.parametrize("node", ["", "x"])
async def test_a_retry_spares_an_image_that_was_pulled_after_its_first_attempt(node: str) -> None:
    leader = Leader()
    leader.run(register(name="x"))
    # The node has kept the files for a sandbox, and a pull has given them their tag again.
    image = Image()
    copy = image.copies.add()
    copy.create_time.FromSeconds(int(time.time()) - 3600)
    copy.last_use_time.FromSeconds(int(time.time()) - 60)
    delete = Mock(return_value=DeleteImageResponse())
    leader.agents = {"GetImage": Mock(return_value=image), "DeleteImage": delete}
    service = ImageServicer(leader.api, Mock(), Mock())
    request = DeleteImageRequest(image="app:1", node=node)
    caller.first_attempt_s.set(caller.accept_retry_age("90000"))
    with pytest.raises(WrongStateError) as refused:
        await service.DeleteImage(request, CALL)
    assert refused.value.reason == "NEWER_THAN_REQUEST"
    delete.assert_not_called()
    caller.first_attempt_s.set(caller.accept_retry_age("30000"))
    await service.DeleteImage(request, CALL)
    delete.assert_called_once()


async def test_a_control_node_that_repeats_a_delete_spares_a_new_volume(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.calls.forward._RETRY_PAUSE_S", 0)
    leader = Leader()
    CREATES["DeleteVolume"](leader)

    def lose_answer(command: RemoveVolume, _size: int) -> None:
        leader.now_ms = time.time_ns() // 1_000_000
        leader.run(command, CreateVolume("x", "vol-2", 2**30))
        raise OutcomeUnknownError("the leader has changed")

    submit = AsyncMock(side_effect=lose_answer)
    with pytest.raises(WrongStateError, match="volume x was not removed"):
        await REMOVALS["DeleteVolume"](replace(leader.api, submit=submit))
    assert submit.call_count == 1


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
    # The client has lost the reply too, and its retry reaches a leader that lacks it.
    caller.first_attempt_s.set(caller.accept_retry_age("10"))
    with pytest.raises(WrongStateError, match="history of x was not removed"):
        await service.DeleteHistory(DeleteHistoryRequest(sandbox="x"), CALL)
    assert list(rows) == ["old"]
    await service.DeleteHistory(DeleteHistoryRequest(sandbox="old"), CALL)
    assert not rows


async def test_a_leader_whose_clock_is_ahead_spares_a_new_object() -> None:
    leader = Leader()
    leader.now_ms = time.time_ns() // 1_000_000 - 60_000
    for member_id in (2, 3):
        leader.api.clock.record(member_id, leader.now_ms)
    CREATES["DeleteVolume"](leader)
    caller.first_attempt_s.set(caller.accept_retry_age("1000"))
    with pytest.raises(WrongStateError, match="volume x was not removed"):
        await REMOVALS["DeleteVolume"](leader.api)
