"""Names of snapshots that are being created, and the state that a snapshot needs."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.snapshot.v1 import snapshot_pb2 as pb

from prism_common.errors import AlreadyExistsError
from prism_control.api.context import ApiContext
from prism_control.api.projects.quota import StoredQuota
from prism_control.api.snapshots import service
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.state.machine import Machine


async def test_a_repeated_request_does_not_free_the_name_too_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    api = cast("ApiContext", None)
    servicer = SnapshotServicer(api, StoredQuota(api), cast("Any", None))
    answers = [asyncio.Event(), asyncio.Event()]
    waiting = iter(answers)

    async def save(*_: object) -> pb.Snapshot:
        await next(waiting).wait()
        return pb.Snapshot()

    async def machine(*_: object) -> Machine:
        return Machine()

    monkeypatch.setattr(servicer, "_save", save)
    monkeypatch.setattr(service, "latest_machine", machine)
    monkeypatch.setattr(service, "image_owner", lambda _: "")

    async def create(request_id: str) -> None:
        request = pb.CreateSnapshotRequest(name="wanted", request_id=request_id)
        await servicer._create(request, cast("Any", None))

    async with asyncio.TaskGroup() as tasks:
        first, _ = (tasks.create_task(create("one")) for _ in answers)
        await asyncio.sleep(0)
        answers[0].set()
        await first
        with pytest.raises(AlreadyExistsError, match="is being created"):
            await create("two")
        answers[1].set()
    waiting = iter(answers)
    await create("two")


@pytest.mark.parametrize(
    ("uses", "sandbox", "needs_barrier"),
    [(1, "sb-1", False), (1, "web", True), (1, "sb-2", True), (0, "sb-1", True)],
)
async def test_only_a_fork_by_id_needs_no_read_barrier(
    monkeypatch: pytest.MonkeyPatch, uses: int, sandbox: str, needs_barrier: bool
) -> None:
    known = SimpleNamespace(id="sb-1", name="web")
    local = SimpleNamespace(
        sandbox=lambda name, _project: known if name in (known.id, known.name) else None
    )
    latest = SimpleNamespace()

    async def machine(*_: object) -> object:
        return latest

    monkeypatch.setattr(service, "latest_machine", machine)
    api = cast("ApiContext", SimpleNamespace(machine=lambda: local))
    servicer = SnapshotServicer(api, StoredQuota(api), cast("Any", None))
    request = pb.CreateSnapshotRequest(sandbox=sandbox, uses=uses)
    found = await servicer._machine_for(request, cast("Any", None))
    assert cast("Any", found) is (latest if needs_barrier else local)
