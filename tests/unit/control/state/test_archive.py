"""Random orders of the archive's commands, compared with a dictionary. Each may come late."""

import itertools
from random import Random

import pytest
from msgspec.structs import replace

from prism_control.state import archive_commands as c
from prism_control.state.commands import Command, DeleteSandbox
from prism_control.state.histories import HistoryRow
from prism_control.state.logs import ChangeLog
from prism_control.state.model import SandboxState
from prism_control.state.results import Applied
from prism_daemon_base.bitmaps import has_bit
from tests.unit.control.state.builders import Driver, register, restored
from tests.unit.control.state.test_histories import delete, start


class World(Driver):
    """The state, the files that a leader has written, and the expected scores by id."""

    def __init__(self) -> None:
        super().__init__()
        self.run(register("n1"), register("n2"))
        self.scores: dict[str, dict[str, float]] = {}
        #: By the id of a log: the rows of a part.
        self.files = dict[str, list[HistoryRow]]()
        #: By the id of a log: the streams that a copy lacks.
        self.left_out = dict[str, bytes]()
        self.numbers = itertools.count()

    def finish(self, **options: object) -> str:
        start(self, key := f"sb-{next(self.numbers)}", **options)
        delete(self, key)
        self.complete(self.machine.histories.rows[key].streams[0].log_id)
        self.scores[key] = {}
        return key

    def complete(self, log_id: str) -> None:
        log = self.machine.histories.logs.rows[log_id]
        self.run(ChangeLog.to(replace(log, is_complete=True, size_bytes=1)))

    def draft(self, *source: object) -> str:
        key = f"log-{next(self.numbers)}"
        self.run(c.BeginDraft(key, "", "n1", *source), c.SealDraft(key))
        self.complete(key)
        return key

    def archive(self) -> c.AddPart:
        rows = self.files[key := self.draft()] = [*self.machine.histories.rows.values()]
        return c.AddPart(key, b"", tuple((it.id, it.version, len(it.pins)) for it in rows))

    def compact(self) -> list[c.ReplaceLog]:
        logs = [it for it in self.machine.histories.logs.rows.values() if it.is_compactable]
        commands = [c.ReplaceLog(self.draft(it.id, it.streams), it.id, it.removed) for it in logs]
        self.left_out.update((it.log_id, it.removed) for it in commands)
        return commands

    def archived(self) -> list[c.Archived]:
        has = self.machine.histories.archive.has
        places = ((key, *it) for key, rows in self.files.items() for it in enumerate(rows))
        return [c.Archived(*it) for it in places if has(*it[:2])]

    def commit(self, command: Command) -> None:
        if self.run_one(command) == Applied():
            if isinstance(command, c.AnnotateHistory):
                self.scores[command.sandbox_id].update(command.scores)
            elif isinstance(command, c.RemoveHistories):
                del self.scores[command.sandbox_ids[0]]
        histories = self.machine.histories
        rows = [*histories.rows.values(), *(it.row for it in self.archived())]
        assert {it.id: dict(it.scores) for it in rows} == self.scores
        assert len(rows) == len(self.scores) == len(histories.rows) + histories.archive.count
        for row in rows:
            log = histories.logs.find(row.streams[0].log_id)
            assert log is not None
            assert not has_bit(self.left_out.get(log.id, b""), row.streams[0].position)
        kept = filter(
            self.machine.catalogue.is_kept_for_history, self.machine.catalogue.of_owner("")
        )
        assert {it.reference for it in kept} == {key for it in rows for key in it.references}


@pytest.mark.parametrize("seed", range(10))
def test_each_history_is_in_one_place_with_its_scores_its_steps_and_its_snapshot(seed: int) -> None:
    world = World()
    random = Random(seed)
    late = list[Command]()
    tasks = [world.save(f"snapshot://task-{it}", "n1") for it in range(3)]
    for number in range(120):
        if len(world.scores) < 4:
            world.finish(image=random.choice(tasks).name)
        key = random.choice([*world.scores])
        draw = random.random()
        archived = tuple(it for it in world.archived() if it.row.id == key)
        if draw < 0.4:
            late.append(c.AnnotateHistory(key, ((str(number), 1.0),), (), (), *archived))
        elif draw < 0.55:
            late.append(c.RemoveHistories((key,), archived))
        elif draw < 0.9:
            late += world.archive(), *world.compact()
        else:  # a new leader
            world.machine = restored(world.machine)
            late.append(c.ExpireArchive(world.now_ms + 1, (*world.machine.histories.logs.rows,)))
        while len(late) > 3:
            world.commit(late.pop(random.randrange(len(late))))


def test_all_space_is_freed_after_the_expiry_even_if_the_part_is_lost() -> None:
    world = World()
    world.finish(image=(task := world.save("snapshot://task", "n1")).name)
    world.commit(world.archive())
    world.remove(task)
    histories = world.machine.histories
    assert histories.logs.complete_bytes[""] == 2
    assert len(world.machine.catalogue.rows) == 1
    world.run(c.ExpireArchive(world.now_ms + 1001, (*histories.logs.rows,)))
    assert not any(it.holders for it in histories.logs.rows.values())
    assert histories.logs.complete_bytes[""] == 0
    assert world.machine.catalogue.rows == {}


def test_a_late_removal_does_not_release_the_snapshot_of_later_episodes() -> None:
    world = World()
    task = world.save("snapshot://task", "n1")
    for _ in range(2):
        world.run(c.ExpireArchive(world.now_ms + 2000, ()), after_ms=2000)
        world.finish(image=task.name)
        world.run(world.archive())
    world.run(c.RemoveHistories((), (world.archived()[0],)))
    assert world.machine.catalogue.is_kept_for_history(task)


def test_only_an_episode_that_the_cluster_has_ended_has_a_fault() -> None:
    world = World()
    world.finish()
    world.create_in_state(SandboxState.LOST, "sb-lost", history_ms=1000)
    world.run(DeleteSandbox("", b"", "sb-lost"))
    assert [it.cluster_fault for it in world.machine.histories.rows.values()] == ["", "NODE_LOST"]
