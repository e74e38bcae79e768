"""Random orders of the archive's commands, compared with a dictionary. Each may come late."""

from random import Random

import pytest

from prism_control.state import archive_commands as c
from prism_control.state.commands import Command, DeleteSandbox
from prism_control.state.model import SandboxState
from tests.rigs.seeds import seeds
from tests.rigs.state_builders import restored
from tests.unit.control.state.archives import World


@pytest.mark.parametrize("seed", seeds(range(10), quick=range(2)))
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
