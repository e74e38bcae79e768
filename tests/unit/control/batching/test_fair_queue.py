"""FairQueue: order within a flow, fairness between flows, and which flow loses an item."""

from collections import Counter, deque

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from prism_control.batching.fair_queue import _QUANTUM, FairQueue

FLOWS = st.sampled_from("abcd")
COSTS = st.integers(1, 5 * _QUANTUM)


def drain(queue: FairQueue[str]) -> list[str]:
    taken = []
    while items := queue.pop(1000):
        taken += items
        queue.check()
    return taken


def test_flows_get_equal_cost_and_not_equal_numbers_of_items() -> None:
    queue: FairQueue[str] = FairQueue()
    queue.push("small", [(f"s{number}", 256) for number in range(1000)])
    queue.push("large", [(f"l{number}", 2 * _QUANTUM) for number in range(100)])
    taken = Counter(item[0] for item in drain(queue)[:300])
    assert abs(taken["s"] * 256 - taken["l"] * 2 * _QUANTUM) <= 3 * _QUANTUM


def test_filter_holds_back_one_flow_and_not_the_others() -> None:
    queue: FairQueue[str] = FairQueue()
    for flow in "ab":
        queue.push(flow, [(flow + "1", 1), (flow + "2", 1)])
    assert not queue.can_pop(lambda flow, item: False)
    assert queue.pop(1, lambda flow, item: False) == []
    # An item that stays also holds back the items behind it.
    assert [queue.pop(2, lambda flow, item: item != "b2") for _ in range(2)] == [
        ["a1", "a2"],
        ["b1"],
    ]
    assert not queue.can_pop(lambda flow, item: item != "b2")
    assert queue.first("b") == "b2"
    assert drain(queue) == ["b2"]


class QueueModel(RuleBasedStateMachine):
    """Compares the queue with a model: one deque per flow, and the cost served to other flows."""

    def __init__(self) -> None:
        super().__init__()
        self.queue: FairQueue[tuple[str, int]] = FairQueue()
        self.model: dict[str, deque[tuple[str, int]]] = {}
        #: Waiting flow → cost that each other flow removed since the waiting flow was last served.
        self.passed: dict[str, Counter[str]] = {}

    @rule(flow=FLOWS, costs=st.lists(COSTS, max_size=20))
    def push(self, flow: str, costs: list[int]) -> None:
        """Add items to a flow."""
        self.queue.push(flow, [((flow, cost), cost) for cost in costs])
        if not self.model.get(flow):
            self.passed[flow] = Counter()
        self.model.setdefault(flow, deque()).extend((flow, cost) for cost in costs)

    @rule(count_max=st.integers(1, 20))
    def pop(self, count_max: int) -> None:
        """Remove the next items."""
        items = self.queue.pop(count_max)
        if not items:
            assert not any(self.model.values())
            return
        assert len(items) <= count_max
        flow = items[0][0]
        assert [self.model[flow].popleft() for _ in items] == items
        self.passed[flow] = Counter()
        for other, waiting in self.model.items():
            if other != flow and waiting:
                self.passed[other][flow] += sum(cost for _, cost in items)
                # The debt of a flow comes from one large item: 5 quanta, so at most as many
                # rounds. In each round another flow removes one quantum, and it may exceed this
                # once, by one item.
                assert self.passed[other][flow] <= 8 * _QUANTUM + 5 * _QUANTUM

    @precondition(lambda self: len(self.queue))
    @rule(flow=FLOWS)
    def evict(self, flow: str) -> None:
        """Evict an item."""
        lengths = {name: len(waiting) for name, waiting in self.model.items()}
        item = self.queue.evict(flow)
        loser = item[0]
        assert lengths[loser] == max(lengths.values())
        assert loser == flow or lengths.get(flow) != lengths[loser]
        assert self.model[loser].pop() == item

    @invariant()
    def is_consistent(self) -> None:
        """The queue is consistent and has as many items as the model."""
        self.queue.check()
        assert len(self.queue) == sum(map(len, self.model.values()))


QueueModel.TestCase.settings = settings(max_examples=25)
TestQueueModel = QueueModel.TestCase
