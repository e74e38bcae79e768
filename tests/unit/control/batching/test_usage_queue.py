"""UsageQueue: the latest totals of each node, until they are recorded."""

from prism.agent.v1 import agent_pb2

from prism_control.batching.usage_queue import UsageQueue


def report(node: str, **cpu_ms: int) -> tuple[str, str, list[agent_pb2.UsageTotal]]:
    totals = [agent_pb2.UsageTotal(project=name, cpu_ms=ms) for name, ms in cpu_ms.items()]
    return node, f"ledger-of-{node}", totals


def amounts(queue: UsageQueue) -> list[tuple[str, str, int]]:
    return [(each.node_id, each.project, each.used.cpu_ms) for each in queue.take()]


def test_totals_that_were_not_committed_come_again() -> None:
    queue = UsageQueue()
    queue.put(*report("n1", a=1, b=2))
    failed = queue.take()
    queue.put(*report("n1", a=5))
    queue.put_back(failed)
    assert sorted(amounts(queue)) == [("n1", "a", 5), ("n1", "b", 2)]


def test_a_node_cannot_record_invalid_totals() -> None:
    queue = UsageQueue()
    queue.put(*report("n1", a=-1, b=1 << 62, c=1))
    queue.put(*report("n" * 65, a=1))
    assert amounts(queue) == [("n1", "c", 1)]


def test_no_total_of_a_large_cluster_is_dropped() -> None:
    queue = UsageQueue()
    for ledger in range(101):
        queue.put(*report(f"n{ledger}", **{f"p{number}": 1 for number in range(1000)}))
    assert sum(map(len, iter(queue.take, ()))) == 101_000
