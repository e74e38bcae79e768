"""The folders of the object store: one that a copy needs is never garbage."""

import random

import pytest
from msgspec.structs import replace

from prism_control.state import stored
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow, SetContentDigest
from prism_control.state.machine import Machine
from prism_control.state.results import Refused
from prism_control.state.snapshot import encode_snapshot
from prism_control.state.stored import (
    BeginUpload,
    FinishUpload,
    Folder,
    ForgetFolders,
    ReleaseCopies,
    StoredCopy,
)
from tests.unit.control.state.builders import Driver

ONE, TWO = SavedRow("snapshot://one", "snap-1"), SavedRow("snapshot://two", "snap-2")


class State(Driver):
    def __init__(self, *rows: SavedRow) -> None:
        super().__init__()
        self.run(*map(PutSaved, rows))

    def begin(self, row: SavedRow, name: str) -> bool:
        command = BeginUpload(Folder(name, "bucket", row.reference), row.id)
        return not isinstance(self.run_one(command), Refused)

    def finish(self, row: SavedRow, name: str, *needs: str) -> bool:
        command = FinishUpload(StoredCopy(Folder(name, "bucket", row.reference), needs))
        return not isinstance(self.run_one(command), Refused)

    def store(self, row: SavedRow, name: str, *needs: str) -> None:
        assert self.begin(row, name)
        assert self.finish(row, name, *needs)

    def remove(self, row: SavedRow) -> None:
        self.run(RemoveSaved(row.reference, row.id))
        self.release()

    def release(self) -> None:
        self.run(ReleaseCopies(tuple(self.machine.catalogue.stored.retired)))

    def garbage(self) -> set[str]:
        return set(self.machine.catalogue.stored.garbage)


def test_a_folder_stays_until_the_last_copy_that_needs_it_is_removed():
    state = State(ONE, TWO)
    state.store(ONE, "a")
    state.store(TWO, "b", "a")
    state.machine = Machine.from_snapshot(encode_snapshot(state.machine.snapshot_view()))
    state.remove(ONE)
    assert state.garbage() == set()
    state.remove(TWO)
    assert state.garbage() == {"a", "b"}
    state.run(ForgetFolders(("a", "unknown")))
    assert state.garbage() == {"b"}


def test_a_retired_copy_keeps_its_folders_and_counts_until_it_is_released(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(stored, "GARBAGE_MAX", 1)
    state = State(ONE, TWO)
    state.store(ONE, "a")
    state.store(TWO, "b", "a")
    state.run(RemoveSaved(ONE.reference, ONE.id), RemoveSaved(TWO.reference, TWO.id), PutSaved(ONE))
    state.machine = Machine.from_snapshot(encode_snapshot(state.machine.snapshot_view()))
    state.run(ReleaseCopies(("a", "a", "unknown")))
    assert state.garbage() == set()
    assert not state.begin(ONE, "c")
    state.run(PutSaved(of_another_project := SavedRow("other.1//app:1", "id")))
    assert state.begin(of_another_project, "d")
    state.release()
    assert state.garbage() == {"a", "b"}
    state.run(ForgetFolders(("a", "b")))
    assert state.begin(ONE, "c")


def test_an_upload_does_not_count_if_its_base_was_removed_meanwhile():
    state = State(ONE, TWO)
    state.store(ONE, "a")
    state.begin(TWO, "b")
    state.remove(ONE)
    assert not state.finish(TWO, "b", "a")
    assert not state.machine.catalogue.store_of(TWO)


def test_only_the_latest_upload_of_the_current_row_counts():
    state = State(ONE, image := SavedRow("app:1", "sha256:old", "old"))
    state.begin(ONE, "of-the-old-leader")
    state.begin(ONE, "of-the-new-leader")
    assert not state.finish(ONE, "of-the-old-leader")
    state.begin(image, "of-the-old-image")
    state.run(PutSaved(replace(image, id="sha256:new")))
    assert not state.finish(image, "of-the-old-image")
    assert not state.begin(image, "late")
    assert state.garbage() == {"of-the-old-leader", "of-the-old-image"}


def test_saving_the_same_again_keeps_the_copy_and_the_digest():
    state = State(ONE)
    state.store(ONE, "a")
    for digest in ("first", "second"):
        state.run(SetContentDigest(ONE.reference, ONE.id, digest), PutSaved(ONE))
    assert state.machine.catalogue.rows[ONE.reference].content_digest == "first"
    assert (state.machine.catalogue.store_of(ONE), state.garbage()) == ("bucket", set())


def test_no_upload_begins_while_too_much_garbage_waits(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(stored, "GARBAGE_MAX", 2)
    state = State(ONE)
    assert [state.begin(ONE, name) for name in "abcd"] == [True, True, True, False]
    state.run(ForgetFolders(("a",)))
    assert state.begin(ONE, "e")


@pytest.mark.parametrize("seed", range(20))
def test_with_any_order_of_writers_garbage_is_never_needed_and_nothing_is_left(seed: int):
    chance, state = random.Random(seed), State()
    rows = [SavedRow(f"app:{number}", "id") for number in range(4)]
    begun: list[tuple[SavedRow, str]] = []
    ever_garbage = set[str]()
    for step in range(300):
        row, action = chance.choice(rows), chance.randrange(7)
        if action < 2:
            state.run(PutSaved(row))
            if state.begin(row, str(step)):
                begun.append((row, str(step)))
        elif action < 5 and begun:
            needs = [name for _, name in chance.sample(begun[-6:], min(len(begun), step % 3))]
            state.finish(*chance.choice(begun[-3:]), *needs)
        elif action == 5:
            state.run(RemoveSaved(row.reference, row.id))
        else:
            state.run(ForgetFolders(tuple(state.garbage())))
            state.run(ReleaseCopies(tuple(state.machine.catalogue.stored.retired)[::2]))
        ever_garbage |= state.garbage()
        table = state.machine.catalogue.stored
        for copy in (*table.copies.values(), *table.retired.values()):
            assert ever_garbage.isdisjoint(copy.names)
    for row in rows:
        state.remove(row)
    assert ever_garbage | state.garbage() == {name for _, name in begun}
