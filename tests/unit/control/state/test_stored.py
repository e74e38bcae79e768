"""The folders of the object store: one that a copy needs is never garbage."""

import random

import pytest

from prism_control.state import stored
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.objects import (
    SavedRow,
)
from prism_control.state.results import Refused
from prism_control.state.stored import (
    BeginUpload,
    FinishUpload,
    Folder,
    ForgetFolders,
    HoldFolders,
    StoredCopy,
)
from tests.rigs.seeds import seeds
from tests.rigs.state_builders import Driver, restored


class State(Driver):
    def begin(self, row: SavedRow, name: str) -> bool:
        command = BeginUpload(Folder(name, "bucket", row.reference))
        return not isinstance(self.run_one(command), Refused)

    def finish(self, row: SavedRow, name: str, *needs: str) -> bool:
        command = FinishUpload(StoredCopy(Folder(name, "bucket", row.reference), needs))
        return not isinstance(self.run_one(command), Refused)

    def store(self, row: SavedRow, name: str, *needs: str) -> None:
        assert self.begin(row, name)
        assert self.finish(row, name, *needs)

    def garbage(self) -> set[str]:
        return set(self.machine.catalogue.stored.garbage)


def test_a_folder_stays_until_the_last_copy_that_needs_it_is_removed():
    state = State()
    one = state.save("snapshot://one")
    two = state.save("snapshot://two")
    state.store(one, "a")
    state.store(two, "b", "a")
    state.machine = restored(state.machine)
    state.remove(one)
    assert state.garbage() == set()
    state.remove(two)
    assert state.garbage() == {"a", "b"}
    state.run(ForgetFolders(("a", "unknown")))
    assert state.garbage() == {"b"}


def test_a_folder_stays_for_the_sandboxes_of_each_image_that_needs_it():
    state = State()
    base, used, last = map(state.save, ("base:1", "used:1", "last:1"))
    state.store(base, "base")
    state.store(used, "used", "base")
    state.store(last, "last", "base")
    state.create_in_state(SandboxState.READY, image="used:1")
    state.remove(base, used, last)
    assert state.garbage() == {"last"}
    state.report(ObservedState.DELETED)
    assert state.garbage() == {"base", "used", "last"}


def test_the_removals_of_one_project_do_not_stop_the_uploads_of_another(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(stored, "GARBAGE_MAX", 1)
    state = State()
    one = state.save("snapshot://one")
    two = state.save("snapshot://two")
    state.add_owners("other.1")
    state.store(one, "a")
    state.remove(one)
    state.machine = restored(state.machine)
    assert not state.begin(two, "b")
    assert state.begin(state.save("other.1//app:1"), "c")


def test_an_upload_does_not_count_if_its_base_was_removed_meanwhile():
    state = State()
    one = state.save("snapshot://one")
    two = state.save("snapshot://two")
    state.store(one, "a")
    state.begin(two, "b")
    state.remove(one)
    assert not state.finish(two, "b", "a")
    assert not state.machine.catalogue.store_of(two)


def test_only_the_latest_upload_of_the_current_row_counts():
    state = State()
    one = state.save("snapshot://one")
    image = state.save("app:1")
    state.begin(one, "of-the-old-leader")
    state.begin(one, "of-the-new-leader")
    assert not state.finish(one, "of-the-old-leader")
    state.begin(image, "of-the-old-image")
    state.save("app:1")
    assert not state.finish(image, "of-the-old-image")
    assert not state.begin(image, "late")
    assert state.garbage() == {"of-the-old-leader", "of-the-old-image"}


def test_a_backup_holds_only_its_own_folders_and_only_for_its_time(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(stored, "GARBAGE_MAX", 2)
    state = State()
    rows = [state.save(f"snapshot://{name}") for name in "abcd"]
    state.store(rows[0], "a")
    state.store(rows[1], "b", "a")
    state.run(HoldFolders(3_600_000), HoldFolders(1))
    state.store(rows[2], "c", "a")
    for row in rows[:3]:
        state.remove(row)
    state.machine = restored(state.machine)
    table = state.machine.catalogue.stored
    assert state.garbage() == {"a", "b", "c"}
    assert [table.is_held(it, state.now_ms + 60_000) for it in "abc"] == [True, True, False]
    assert state.begin(rows[3], "d"), "held garbage does not count for the limit"
    state.run(HoldFolders(7_200_000))
    assert not table.is_held("a", state.now_ms + 3_600_000), "a later backup does not need it"


def test_no_upload_begins_while_too_much_garbage_waits(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(stored, "GARBAGE_MAX", 2)
    state = State()
    one = state.save("snapshot://one")
    assert [state.begin(one, name) for name in "abcd"] == [True, True, True, False]
    state.run(ForgetFolders(("a",)))
    assert state.begin(one, "e")


@pytest.mark.parametrize("seed", seeds(range(20), quick=range(3)))
def test_with_any_order_of_writers_garbage_is_never_needed_and_nothing_is_left(seed: int):
    chance = random.Random(seed)
    state = State()
    rows = [state.save(f"app:{number}") for number in range(4)]
    begun: list[tuple[SavedRow, str]] = []
    ever_garbage = set[str]()
    for step in range(300):
        row = chance.choice(rows)
        action = chance.randrange(7)
        if action < 2:
            if state.begin(row, str(step)):
                begun.append((row, str(step)))
        elif action < 5 and begun:
            needs = [name for _, name in chance.sample(begun[-6:], min(len(begun), step % 3))]
            state.finish(*chance.choice(begun[-3:]), *needs)
        elif action == 5:
            rows[rows.index(row)] = state.save(row.name)
        else:
            state.run(ForgetFolders(tuple(state.garbage())))
        ever_garbage |= state.garbage()
        table = state.machine.catalogue.stored
        for copy in table.copies.values():
            assert ever_garbage.isdisjoint(copy.names)
    for row in rows:
        state.remove(row)
    assert ever_garbage | state.garbage() == {name for _, name in begun}
