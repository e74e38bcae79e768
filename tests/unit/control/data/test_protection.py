"""Calls to a restorable sandbox do not fail for good while a node is only silent."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import Mock

import pytest
from prism.agent.v1.steps_pb2 import SyncStreamResponse
from prism.image.v1.image_pb2 import CommitSandboxRequest
from prism.snapshot.v1.files_pb2 import ListChangesRequest
from prism.snapshot.v1.snapshot_pb2 import CreateSnapshotRequest

from prism_contract.errors import DeadlineError, SandboxSavedError, WrongStateError
from prism_control.api.snapshots import files
from prism_control.calls.waiter import DEADLINE_MARGIN_S, SandboxWaiter
from prism_control.data.histories.protection import sync
from prism_control.data.images.commits import commit_sandbox
from prism_control.data.snapshots.saving import save_disk
from prism_control.state.commands import SuspectNode
from tests.unit.control.leader import CALL, Leader
from tests.unit.control.state.builders import register
from tests.unit.control.state.test_histories import start


async def test_sync_waits_for_a_suspect_node() -> None:
    leader, loop = Leader(), asyncio.get_running_loop()
    leader.agents["SyncStream"] = lambda *_: SyncStreamResponse(segments=1)
    leader.run(register("n1"))
    start(leader, "sb-1")
    row = leader.machine.sandbox_by_id("sb-1")
    assert row
    with pytest.raises(WrongStateError, match="no other node"):
        await sync(leader.api, row, loop.time() + 60)
    leader.run(register("n2"), SuspectNode("n2", "i1", 0))
    with pytest.raises(DeadlineError):
        await sync(leader.api, row, loop.time() + DEADLINE_MARGIN_S + 0.2)


async def test_a_call_is_repeated_until_the_node_has_reported_the_end_of_its_sandbox(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_control.calls.waiter._REPORT_WAIT_S", 0)
    (leader := Leader()).run(register("n1"))
    start(leader, "sb-1")
    row = leader.machine.sandbox_by_id("sb-1")
    assert row
    error = WrongStateError("its lease has expired", metadata={"ended": "true"})
    assert isinstance(await SandboxWaiter(leader.api).find_cause(row, error), SandboxSavedError)


@pytest.mark.parametrize("method", ["ListChanges", "CreateSnapshot", "CommitSandbox"])
async def test_a_read_of_the_disk_is_repeated_if_its_node_has_stopped_the_sandbox(
    monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setattr("prism_control.calls.waiter._REPORT_WAIT_S", 0)
    (leader := Leader()).run(register("n1"))
    start(leader, "sb-1")
    api, row = leader.api, leader.machine.sandbox_by_id("sb-1")
    assert row
    ended = WrongStateError("it is stopping", metadata={"ended": "true"})
    leader.agents[method] = Mock(side_effect=ended)
    monkeypatch.setattr(files, "open_call", leader.agents[method])
    diff = ListChangesRequest(sandbox=row.id)
    commit = CommitSandboxRequest(sandbox=row.id, image="a")
    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "ListChanges": lambda: anext(files.SnapshotFileServicer(api, Mock()).serve("", diff, CALL)),
        "CreateSnapshot": lambda: save_disk(api, "lease", row, CreateSnapshotRequest(), None),
        "CommitSandbox": lambda: commit_sandbox(api, leader.quota, Mock(), commit, CALL),
    }
    with pytest.raises(SandboxSavedError):
        await calls[method]()
