"""Which retired copies stay for sandboxes whose image the state does not know."""

from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.downloads import version_name
from prism_control.api import records
from prism_control.node.retired_copies import RetiredCopies
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.results import Result
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, ReleaseCopies, StoredCopy
from tests.unit.control.api.leader import CALL, Leader

DIGEST = "sha256:1"


class Storing(Leader):
    """A leader whose sandboxes and snapshots all have one image."""

    def __init__(self) -> None:
        super().__init__()
        self.retired = RetiredCopies(self.api)
        self.agents["CreateSnapshot"] = lambda _, request: snapshot_pb2.Snapshot(
            id="snap-1", name=request.name, image_digest=DIGEST
        )

    def store(self, reference: str, digest: str = DIGEST) -> None:
        """Store something in a folder with the same name."""
        row = SavedRow(reference, "id", create_ms=self.now_ms)
        copy = StoredCopy(Folder(reference, "s", reference, row.create_ms), image_digest=digest)
        self.run(PutSaved(row), BeginUpload(copy.folder, row.id), FinishUpload(copy))
        self.now_ms += 60_000

    def remove(self, *references: str) -> None:
        self.run(*(RemoveSaved(each, "id") for each in references))

    def start(self, name: str, image: str) -> None:
        self.create_in_state(SandboxState.READY, name, image=image)

    async def fork(self, name: str) -> str:
        """Return the id of a new fork, which waits for a node."""
        request = sandbox_pb2.ForkSandboxRequest(sandbox=name)
        return (await self.sandboxes.ForkSandbox(request, CALL)).sandboxes[0].id

    def end(self, sandbox_id: str) -> None:
        if not self.machine.sandbox_by_id(sandbox_id).node_id:  # type: ignore[union-attr]
            self.place(sandbox_id)
        self.report(ObservedState.DELETED, sandbox_id)

    def sweep(self) -> list[str]:
        """Return the retired copies that stay."""
        self.run(ReleaseCopies(tuple(self.retired.unneeded())))
        return [*self.machine.catalogue.stored.retired]


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("source", ["app:1", "shared//app:1", "snapshot://ready"])
async def test_the_forks_of_forks_keep_an_image_that_was_removed_before(
    source: str, has_new_leader: bool
) -> None:
    leader, last = Storing(), "original"
    leader.store(source)
    leader.start(last, source.removeprefix("shared//"))
    leader.remove(source)
    for _ in range(3):
        assert leader.sweep() == [source]
        fork = await leader.fork(last)
        leader.end(last)
        if has_new_leader:
            leader.retired = RetiredCopies(leader.api)
        assert leader.sweep() == [source], "for a fork that waits"
        leader.place(fork)
        leader.report(ObservedState.READY, fork)
        last = fork
    leader.end(last)
    assert leader.sweep() == []


async def test_an_image_stays_while_its_fork_is_committed() -> None:
    leader, seen = Storing(), list[list[str]]()
    leader.store("app:1")
    leader.start("original", "app:1")
    leader.remove("app:1")

    def submit(command: Any, _size: int) -> Result:
        leader.end("original")
        seen.append(leader.sweep())
        return leader.run_one(command)

    leader.api.submit.side_effect = submit  # type: ignore[attr-defined]
    await leader.fork("original")
    assert seen == [["app:1"]]


async def test_the_sandbox_of_a_snapshot_that_came_and_went_keeps_the_image() -> None:
    leader = Storing()
    leader.store("snapshot://parent")
    leader.remove("snapshot://parent")
    leader.start("first", "snapshot://earlier")
    assert leader.sweep() == ["snapshot://parent"]
    details = snapshot_pb2.Snapshot(image_digest=DIGEST).SerializeToString()
    await records.record(leader.api, SavedRow("snapshot://child", "id", details=details))
    leader.start("second", "snapshot://child")
    leader.remove("snapshot://child")
    leader.end("first")
    assert leader.sweep() == ["snapshot://parent"]
    leader.end("second")
    assert leader.sweep() == []


def test_the_oldest_copy_of_an_image_stays_for_the_sandboxes_of_all_its_copies() -> None:
    leader = Storing()
    leader.store("app:1")
    leader.store("app:2")
    leader.start("first", DIGEST)
    leader.remove("app:1")
    assert leader.sweep() == ["app:1"]
    leader.start("second", DIGEST)
    leader.remove("app:2")
    assert leader.sweep() == ["app:1"]
    leader.end("first")
    assert leader.sweep() == ["app:1"]
    leader.end("second")
    assert leader.sweep() == []


async def test_later_forks_of_other_images_do_not_keep_an_image_for_ever() -> None:
    leader = Storing()
    leader.store("old:1", "sha256:2")
    leader.start("first", "snapshot://ready")
    leader.remove("old:1")
    assert leader.sweep() == ["old:1"]
    await leader.fork("first")
    leader.end("first")
    assert leader.sweep() == []


def test_a_removed_snapshot_does_not_stay_for_an_image_that_is_still_saved() -> None:
    leader = Storing()
    leader.store("app:1")
    leader.store("snapshot://old")
    leader.start("other", "snapshot://ready")
    details = snapshot_pb2.Snapshot(image_digest=DIGEST).SerializeToString()
    leader.run(PutSaved(SavedRow("snapshot://unstored", "id", details=details)))
    leader.remove("snapshot://old")
    assert leader.sweep() == []
    leader.remove("app:1")
    assert leader.sweep() == ["app:1"]


def test_a_fork_keeps_no_recording() -> None:
    leader = Storing()
    leader.store(version_name("old", 1))
    leader.start("other", "snapshot://ready")
    leader.remove(version_name("old", 1))
    assert leader.sweep() == []
