"""The queues of deadlines and of starts."""

import hypothesis.strategies as st
from hypothesis import given, settings

from prism_agent.reconciler.deadlines import Deadlines
from prism_agent.reconciler.transitions import StartQueue

STEPS = st.lists(
    st.tuples(st.sampled_from("abcdef"), st.none() | st.integers(0, 20), st.booleans()),
    max_size=60,
)


@given(STEPS)
@settings(derandomize=True)
def test_each_deadline_is_due_once(steps: list[tuple[str, int | None, bool]]) -> None:
    deadlines = Deadlines()
    model: dict[str, float] = {}
    for key, due, pops in steps:
        deadlines.set(key, due)
        if due is None:
            model.pop(key, None)
        else:
            model[key] = due
        assert deadlines.next() == min(model.values(), default=None)
        if pops:
            popped = deadlines.pop_due(10)
            assert sorted(popped) == sorted(each for each, due_s in model.items() if due_s <= 10)
            assert [model[each] for each in popped] == sorted(model[each] for each in popped)
            model = {each: due_s for each, due_s in model.items() if due_s > 10}
        deadlines.check()


def test_replaced_deadlines_do_not_fill_the_heap() -> None:
    deadlines = Deadlines()
    for number in range(10_000):
        deadlines.set("a", 100 + number)
        deadlines.check()
    assert len(deadlines._heap) < 100
    assert deadlines.pop_due(1e9) == ["a"]


def test_projects_start_their_sandboxes_in_turn() -> None:
    queue = StartQueue()
    for number in range(5):
        queue.append(f"a{number}", "a")
    queue.append("b0", "b")
    queue.append("b1", "b")
    queue.remove("a1")
    assert len(queue) == 6
    assert [queue.pop() for _ in range(6)] == ["a0", "b0", "a2", "b1", "a3", "a4"]
    assert list(queue) == []
    queue.append("c0", "c")
    queue.remove("c0")
    assert len(queue) == 0
