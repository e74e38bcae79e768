"""ProjectQueue: projects get shares by their weights, however many clients each of them has."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from prism_control.batching.project_queue import ProjectQueue

WEIGHTS = {"light": 1, "heavy": 3}


def queue() -> ProjectQueue[str]:
    return ProjectQueue(lambda project: WEIGHTS.get(project, 1))


def drain(waiting: ProjectQueue[str], count_max: int = 1000) -> list[str]:
    taken = []
    while items := waiting.pop(count_max):
        taken += items
        waiting.check()
    return taken


def test_many_clients_of_a_project_get_no_more_than_one() -> None:
    waiting = queue()
    for client in range(50):
        waiting.push("many", f"c{client}", [("m", 256)] * 100)
    for _ in range(10):  # a project that comes late has neither an advantage nor a disadvantage
        waiting.pop(1000)
    waiting.push("one", "c", [("o", 256)] * 5000)
    taken = Counter(drain(waiting)[:4000])
    assert abs(taken["m"] - taken["o"]) <= 32


def test_shares_follow_the_weights_and_count_bytes() -> None:
    waiting = queue()
    waiting.push("light", "c", [("l", 256)] * 5000)
    waiting.push("heavy", "c", [("h", 1024)] * 5000)
    taken = Counter(drain(waiting)[:3000])
    assert abs(taken["h"] * 1024 - 3 * taken["l"] * 256) <= 8 * 4096


def test_clients_of_a_project_get_equal_bytes_and_not_equal_numbers_of_items() -> None:
    waiting = queue()
    waiting.push("p", "small", [("s", 256)] * 1000)
    waiting.push("p", "large", [("l", 8192)] * 100)
    taken = Counter(drain(waiting)[:300])
    assert abs(taken["s"] * 256 - taken["l"] * 8192) <= 3 * 4096


def test_project_with_the_most_items_for_its_weight_loses_one() -> None:
    waiting = queue()
    waiting.push("heavy", "c", [("h", 1)] * 5)
    waiting.push("light", "c", [("l", 1)] * 2)
    assert [waiting.evict("heavy", "c") for _ in range(3)] == ["l", "h", "h"]
    waiting.check()
    assert len(waiting) == 4


@given(
    st.lists(
        st.tuples(
            st.sampled_from(["light", "heavy", "x"]),
            st.sampled_from("ab"),
            st.integers(1, 10_000),
            st.integers(0, 3),
        ),
        max_size=60,
    )
)
def test_nothing_is_lost_and_each_client_keeps_its_order(steps) -> None:
    waiting = queue()
    taken = []
    for number, (project, client, cost, count) in enumerate(steps):
        waiting.push(project, client, [((project, client, number), cost)])
        taken += waiting.pop(count) if count else []
        waiting.check()
    taken += drain(waiting, 2)
    assert sorted(taken) == sorted({(*step[:2], number) for number, step in enumerate(steps)})
    for project, client in {item[:2] for item in taken}:
        numbers = [item[2] for item in taken if item[:2] == (project, client)]
        assert numbers == sorted(numbers)


def test_projects_that_send_one_item_at_a_time_do_not_starve_a_long_queue() -> None:
    waiting = queue()
    waiting.push("long", "c", [("long", 256)] * 100)
    for project in "ab":
        waiting.push(project, "c", [(project, 256)])
    taken = Counter[str]()
    for _ in range(90):
        (project,) = waiting.pop(1)
        taken[project] += 1
        if project != "long":
            waiting.push(project, "c", [(project, 256)])
    assert taken == {"long": 30, "a": 30, "b": 30}


def test_a_project_has_no_debt_after_the_queue_was_empty() -> None:
    waiting = queue()
    waiting.push("early", "c", [("e", 100_000)])
    drain(waiting)
    waiting.push("long", "c", [("l", 256)] * 100)
    waiting.push("early", "c", [("e", 256)])
    assert "e" in drain(waiting, 1)[:2]
