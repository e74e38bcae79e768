"""Important sandboxes that take the places of others."""

import random

import pytest

from prism_control.scheduler.claims import CLAIM_MS_MAX
from prism_control.scheduler.holds import MIN_WAIT_MS
from prism_control.scheduler.preemption import VictimFinder
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState, gang_of
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import OnPreemption, ResourceAmounts
from tests.rigs.seeds import seeds
from tests.rigs.state_builders import create, register
from tests.unit.control.scheduler.harness import Leader, gang

#: Two sandboxes of 500 thousandths of a core fit on such a node.
SMALL = ResourceAmounts(1000, 10**12, 10**12, 100)


def victims(leader: Leader, after_ms: int = 0) -> dict[str, tuple[str, ...]]:
    return {each.sandbox_id: each.victims for each in leader.step(after_ms).preemptions}


def test_the_fewest_and_least_important_sandboxes_give_way():
    leader = Leader()
    leader.run(register("n1", capacity=SMALL), create("a", priority=2), create("b", priority=1))
    leader.step()
    leader.run(register("n2", capacity=SMALL))
    leader.run(create("c", priority=1, cpu_millicores=250), create("d", cpu_millicores=250))
    leader.run(create("e", priority=1))
    leader.step()
    leader.run(create("small", priority=5, cpu_millicores=100))
    assert victims(leader) == {"small": ("d",)}
    leader.run(create("large", priority=5, cpu_millicores=600))
    # On n1 it would have to be an important one too.
    assert victims(leader) == {"large": ("e",)}  # the place of "d" has some room left
    leader.check()


def test_the_place_is_kept_for_the_winner_until_the_others_have_ended():
    leader = Leader()
    leader.run(register(capacity=SMALL), create("a"), create("b"))
    leader.step(10**9)
    leader.run(create("winner", priority=1))
    ((victim,),) = victims(leader).values()
    assert leader.driver.sandbox(victim).state.public is SandboxState.STOPPING
    assert victims(leader, 1000) == {}  # one is enough
    leader.take_over()  # a new leader knows that too
    assert victims(leader, 1000) == {}
    leader.run(create("other", cpu_millicores=100))
    leader.report(ObservedState.STOPPED, victim)
    assert leader.placed() == {"winner": "n1"}
    assert leader.driver.sandbox(victim).state is SandboxState.QUEUED
    leader.check()


def test_who_has_lost_a_place_takes_none():
    leader = Leader()
    leader.run(register(capacity=SMALL), create("low"), create("middle", priority=1))
    leader.step()
    leader.run(create("high", priority=2, cpu_millicores=1000))
    assert set(victims(leader)["high"]) == {"low", "middle"}
    for key in ("low", "middle"):
        leader.report(ObservedState.STOPPED, key)
    assert leader.placed() == {"high": "n1"}
    leader.run(register("n2", capacity=SMALL), create("x"), create("y"))
    leader.step()
    assert victims(leader, 60_000) == {}
    leader.run(c.DeleteSandbox("", b"", "high", grace_ms=0))
    leader.report(ObservedState.DELETED, "high")
    assert leader.placed(60_000) == {"low": "n1", "middle": "n1"}


def test_a_project_keeps_its_share():
    leader = Leader()
    leader.run(
        register(capacity=ResourceAmounts(2000, 10**12, 10**12, 100)),
        CreateProject("poor", "poor", NO_QUOTA, 1),
        CreateProject("rich", "rich", NO_QUOTA, 1),
        *(create(f"p{k}", project="poor") for k in range(3)),
        create("r0", project="rich"),
    )
    leader.step()
    leader.run(*(create(f"r{k}", project="rich", priority=9) for k in range(1, 4)))
    taken = victims(leader)
    # One from the other project, which has more than half, and one from its own.
    assert sorted(key[0] for each in taken.values() for key in each) == ["p", "r"]
    assert victims(leader, 60_000) == {}


def test_a_sandbox_with_a_device_gives_way_only_if_it_is_needed():
    leader = Leader()
    gpu = (("nvidia.com/gpu", 1),)
    leader.run(register(capacity=ResourceAmounts(10**5, 10**12, 10**12, 100, gpu)))
    leader.run(create("plain", priority=-1), create("batch", devices=gpu))
    leader.step()
    leader.run(create("chat", priority=1, devices=gpu))
    assert victims(leader) == {"chat": ("batch",)}
    leader.report(ObservedState.STOPPED, "batch")
    assert leader.placed() == {"chat": "n1"}
    leader.check()


def test_a_victim_that_wants_to_be_deleted_leaves_nothing():
    leader = Leader()
    leader.run(register(capacity=SMALL))
    leader.run(create("a", cpu_millicores=1000, on_preemption=OnPreemption.DELETE))
    leader.step()
    leader.run(create("b", priority=1))
    assert victims(leader) == {"b": ("a",)}
    leader.take_over()
    assert victims(leader, 1000) == {}
    assert leader.driver.sandbox("a").state is SandboxState.DELETING
    leader.report(ObservedState.DELETED, "a")
    assert leader.placed() == {"b": "n1"}


def test_many_shapes_that_find_no_place_do_not_stop_the_leader(monkeypatch):
    leader = Leader()
    memory = 10**9
    leader.run(register(capacity=ResourceAmounts(10**6, memory, 10**12, 1000)))
    leader.run(*(create(f"s{k}", memory_bytes=1000) for k in range(500)))
    leader.step()
    leader.run(*(create(f"t{k}", priority=9, memory_bytes=memory - k) for k in range(300)))
    tries = []

    def count(*given):
        tries.append(given)
        return None

    monkeypatch.setattr(VictimFinder, "choose", count)
    leader.step()
    assert len(tries) == 8
    leader.step(1)
    assert len(tries) == 8
    for _ in range(40):
        leader.step(250)
    assert len({given[1] for given in tries}) == 300, "each gets its turn"


def test_a_preemption_is_refused_if_the_winner_has_gone():
    leader = Leader()
    leader.run(register(capacity=SMALL), create("a"), create("b"))
    leader.step()
    leader.run(create("winner", priority=1))
    decision = leader.decide()
    _, result = leader.run(c.DeleteSandbox("", b"", "winner"), decision)
    assert decision.placements == ()
    assert result.refused == ("winner",)
    leader.scheduler.cancel_placements(result.refused)
    leader.check()


def two_projects(capacity: ResourceAmounts) -> Leader:
    leader = Leader()
    leader.run(register(capacity=capacity), *(CreateProject(p, p, NO_QUOTA, 1) for p in "ab"))
    return leader


def test_all_victims_of_one_request_together_leave_a_project_its_share():
    leader = two_projects(ResourceAmounts(4000, 10**12, 10**12, 100))
    leader.run(*(create(f"a{k}", project="a") for k in range(5)))  # 62 % of the CPUs
    leader.step()
    leader.run(create("huge", project="b", priority=9, cpu_millicores=3500))
    assert victims(leader) == {}
    leader.run(create("half", project="b", priority=9, cpu_millicores=2000))
    assert [len(each) for each in victims(leader).values()] == [1]


def test_disks_of_stopped_sandboxes_do_not_cost_a_project_its_share_of_the_cpus():
    leader = two_projects(ResourceAmounts(1000, 10**12, 10**12, 100))
    leader.run(create("stopped", project="a", disk_bytes=6 * 10**11), create("runs", project="a"))
    leader.step()
    leader.report(ObservedState.STOPPED, "stopped")
    leader.run(create("all", project="b", priority=9, cpu_millicores=1000))
    assert victims(leader) == {}


def test_a_project_loses_devices_beyond_its_share_and_nothing_else_for_them():
    gpu = (("gpu", 1),)
    leader = two_projects(ResourceAmounts(10_000, 10**12, 10**12, 100, (("gpu", 4),)))
    leader.run(*(create(f"a{k}", project="a", devices=gpu) for k in range(4)))
    leader.step()
    leader.run(create("cpus", project="b", priority=9, cpu_millicores=8500))
    assert victims(leader) == {}
    leader.run(*(create(f"b{k}", project="b", priority=9, devices=gpu) for k in range(4)))
    assert sorted(victims(leader)) == ["b0", "b1"]


def states(leader: Leader, *keys: str) -> set[str]:
    return {leader.driver.sandbox(key).state.public.name for key in keys}


def nodes(count: int) -> Leader:
    leader = Leader()
    leader.run(*(register(f"n{k}", capacity=SMALL) for k in range(count)))
    return leader


def test_a_single_sandbox_gives_way_before_a_younger_gang():
    leader = nodes(2)
    leader.run(create("single"))
    leader.step()
    leader.run(gang("g", 3))
    leader.step(1000)
    leader.run(create("winner", priority=1))
    assert victims(leader) == {"winner": ("single",)}


@pytest.mark.parametrize("policy", [OnPreemption.KEEP, OnPreemption.REQUEUE])
@pytest.mark.parametrize("has_new_leaders", [False, True])
def test_a_gang_goes_and_returns_as_a_whole(policy: OnPreemption, has_new_leaders: bool):
    leader = nodes(2)
    members = [f"g{k}" for k in range(4)]
    leader.run(gang("g", 4, on_preemption=policy))
    homes = leader.placed()
    leader.run(create("winner", priority=1))
    assert sorted(victims(leader)["winner"]) == members
    assert states(leader, *members) == {"STOPPING"}
    placed = {}
    for key in members:
        if has_new_leaders:
            leader.take_over()
        leader.report(ObservedState.STOPPED, key)
        placed |= leader.placed(10_000)
    assert list(placed) == ["winner"]
    assert leader.placed(60_000) == {}, "there is room for only three"
    assert "gang of 4" in leader.driver.sandbox("g0").message
    leader.run(c.DeleteSandbox("", b"", "winner"))
    leader.report(ObservedState.DELETED, "winner")
    returned = leader.placed()
    assert returned == homes if policy is OnPreemption.KEEP else sorted(returned) == members
    leader.check()


def test_room_is_kept_for_a_gang_that_waits_to_return():
    leader = nodes(2)
    leader.run(gang("g", 4))
    leader.step()
    leader.run(create("winner", priority=1))
    for key in victims(leader)["winner"]:
        leader.report(ObservedState.STOPPED, key)
    leader.step()
    leader.step(MIN_WAIT_MS)
    leader.run(create("small"))
    assert leader.placed() == {}
    leader.run(c.DeleteSandbox("", b"", "winner"))
    leader.report(ObservedState.DELETED, "winner")
    assert sorted(leader.placed()) == ["g0", "g1", "g2", "g3"]


def test_the_places_of_a_gang_that_gives_way_serve_further_winners():
    leader = nodes(3)
    leader.run(gang("g", 4, priority=-1), create("a"), create("b"))
    leader.step()
    leader.run(*(create(f"w{k}", priority=1) for k in range(4)))
    taken = victims(leader)
    assert len(taken) == 4
    assert sorted(sum(taken.values(), ())) == ["g0", "g1", "g2", "g3"]


def test_a_gang_takes_places_and_starts_when_all_are_free():
    leader = nodes(2)
    leader.run(create("a"), create("b"), create("c"))
    leader.step()
    leader.run(gang("g", 3, priority=1))
    taken = victims(leader)
    assert sorted(taken) == ["g0", "g1", "g2"]
    first, second = sum(taken.values(), ())  # the third place was free
    leader.report(ObservedState.STOPPED, first)
    assert leader.placed() == {}
    leader.take_over()
    assert leader.decide(1000).placements == ()
    leader.report(ObservedState.STOPPED, second)
    assert sorted(leader.placed()) == ["g0", "g1", "g2"]
    leader.check()


def test_nobody_ends_for_a_gang_that_cannot_get_all_its_places():
    leader = nodes(2)
    leader.run(create("a"), create("b"), create("c"), create("important", priority=5))
    leader.step()
    leader.run(gang("g", 4, priority=2), create("single", priority=1, cpu_millicores=1000))
    assert {key: len(each) for key, each in victims(leader).items()} == {"single": 2}
    leader.check()


def test_a_gang_gives_up_all_its_claims_if_one_place_does_not_become_free():
    leader = nodes(1)
    leader.run(create("a"), create("stuck"))
    leader.step()
    leader.run(gang("g", 2, priority=1))
    assert len(victims(leader)) == 2
    assert leader.driver.sandbox("g0").reason == "PREEMPTING"
    leader.report(ObservedState.STOPPED, "a")
    assert victims(leader, CLAIM_MS_MAX) == {}
    leader.step(1000)
    assert {leader.driver.sandbox(key).reason for key in ("g0", "g1")} == {""}, "waits can end"
    leader.check()


@pytest.mark.parametrize("seed", seeds(range(8)))
def test_no_gang_runs_in_part_whatever_comes_and_goes(seed: int):
    choose = random.Random(seed)
    leader = nodes(4)
    machine = leader.driver.machine
    for number in range(120):
        spec = {"priority": choose.randrange(3), "on_preemption": choose.choice(list(OnPreemption))}
        rows = [row for row in machine.sandboxes() if row.state is not SandboxState.DELETED]
        action = choose.randrange(6)
        if action == 0:
            leader.run(create(f"s{number}", **spec))
        elif action == 1:
            leader.run(gang(f"g{number}x", choose.randint(2, 5), **spec))
        elif action == 2 and rows:
            leader.run(c.DeleteSandbox("", b"", choose.choice(rows).id))
        elif action == 3:
            leader.take_over()
        for row in list(machine.sandboxes()):
            if row.state.public.name in ("STOPPING", "DELETING") and choose.random() < 0.4:
                is_deleted = row.state is SandboxState.DELETING
                leader.report(
                    ObservedState.DELETED if is_deleted else ObservedState.STOPPED, row.id
                )
        leader.step(choose.choice((1, 1000, 20_000)))
        runs: dict[str, set[bool]] = {}
        for row in machine.sandboxes():
            if gang_of(row) and not row.state.public.name.startswith("DELET"):
                is_running = row.state in (SandboxState.SCHEDULED, SandboxState.STARTING)
                runs.setdefault(gang_of(row), set()).add(is_running)
        assert all(len(each) == 1 for each in runs.values())


def test_a_higher_priority_does_not_wait_for_the_backoff_of_an_equal_shape():
    leader = nodes(1)
    leader.run(create("low"), create("middle", priority=5))
    leader.step()
    leader.run(create("hopeless", priority=1, cpu_millicores=1000))
    for _ in range(8):
        assert victims(leader, 60_000) == {}
    leader.run(create("urgent", priority=9, cpu_millicores=1000))
    assert list(victims(leader)) == ["urgent"]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_room_of_a_claim_that_ends_is_used_at_once(is_deleted: bool):
    leader = nodes(1)
    leader.run(create("victim"))
    leader.step()
    leader.run(create("winner", priority=1, cpu_millicores=1000))
    assert victims(leader) == {"winner": ("victim",)}
    leader.run(create("small"))
    assert leader.placed() == {}
    if is_deleted:
        leader.run(c.DeleteSandbox("", b"", "winner"))
    else:
        leader.scheduler.cancel_placements(["winner"])
    assert leader.placed() == {"small": "n0"}


def test_a_preempted_sandbox_does_not_keep_an_equal_one_from_preempting():
    leader = nodes(1)
    leader.run(create("m", priority=5, cpu_millicores=1000, on_preemption=OnPreemption.REQUEUE))
    leader.step()
    leader.run(create("w", priority=9, cpu_millicores=1000))
    leader.step()
    leader.run(register("n1", capacity=SMALL), create("low", cpu_millicores=999))
    leader.step()
    leader.report(ObservedState.STOPPED, "m")
    leader.step()
    leader.run(create("new", priority=5, cpu_millicores=1000))
    assert victims(leader, 60_000) == {"new": ("low",)}


def test_a_preempted_sandbox_that_is_deleted_after_its_end_frees_no_room_again():
    leader = nodes(1)
    leader.run(create("a"), create("b"))
    leader.step()
    leader.run(create("first", priority=1))
    (victim,) = victims(leader)["first"]
    leader.report(ObservedState.STOPPED, victim)
    assert leader.placed() == {"first": "n0"}
    leader.run(c.DeleteSandbox("", b"", victim), create("second", priority=1))
    assert victims(leader) == {"second": tuple({"a", "b"} - {victim})}


def test_nobody_ends_for_room_that_also_needs_a_victim_that_does_not_end():
    leader = nodes(1)
    leader.run(create("a"), create("b"))
    leader.step()
    leader.run(create("first", priority=1))
    assert len(victims(leader)["first"]) == 1
    assert victims(leader, CLAIM_MS_MAX) == {}
    leader.run(create("large", priority=1, cpu_millicores=1000))
    assert victims(leader) == {}


def test_too_many_cpus_do_not_cost_a_project_its_share_of_the_devices():
    gpu = (("gpu", 1),)
    leader = two_projects(ResourceAmounts(10_000, 10**12, 10**12, 100, (("gpu", 2),)))
    leader.run(create("a0", project="a", devices=gpu, cpu_millicores=1000))
    leader.run(create("a1", project="a", priority=1, cpu_millicores=8000))
    leader.run(create("b0", project="b", priority=9, devices=gpu, cpu_millicores=1000))
    assert len(leader.placed()) == 3
    leader.run(create("b1", project="b", priority=9, devices=gpu))
    assert victims(leader) == {}


def test_a_victim_with_a_device_is_found_among_many_nodes_without_devices():
    leader = Leader()
    gpu = (("nvidia.com/gpu", 1),)
    leader.run(register("gpu", capacity=ResourceAmounts(10**5, 10**12, 10**12, 100, gpu)))
    leader.run(*(register(f"n{k}", capacity=SMALL) for k in range(300)))
    leader.run(create("batch", devices=gpu))
    leader.step()
    leader.run(create("chat", priority=1, devices=gpu))
    assert victims(leader) == {"chat": ("batch",)}


def test_victims_on_one_of_many_nodes_are_found_at_once():
    leader = Leader()
    leader.run(*(register(f"n{k}", capacity=SMALL) for k in range(150)))
    leader.run(*(create(f"s{k}", priority=5, cpu_millicores=1000) for k in range(147)))
    leader.run(*(create(f"low{k}", cpu_millicores=1000) for k in range(3)))
    leader.step()
    for number in range(3):
        leader.run(create(f"winner{number}", priority=5, cpu_millicores=1000))
        assert list(victims(leader)) == [f"winner{number}"]
        leader.take_over()


def test_the_backoff_grows_slowly_if_a_search_sees_only_some_nodes(monkeypatch):
    leader = Leader()
    leader.run(*(register(f"n{k}", capacity=SMALL) for k in range(100)))
    leader.run(*(create(f"s{k}", cpu_millicores=1000) for k in range(100)))
    leader.step()
    leader.run(create("winner", priority=1))
    tries = []
    monkeypatch.setattr(VictimFinder, "choose", lambda *given: tries.append(given))
    for _ in range(5):
        leader.step(1000)
    assert len(tries) == 5
