"""Workloads that measure the control plane, with simulated sandboxes."""

import time
from collections.abc import Callable, Sequence
from typing import Final

from prism_cli.bench.figures import Round, latencies_ms
from prism_cli.bench.load import Load
from prism_cli.bench.runner import Size, Workload
from prism_cli.bench.target import Target
from prism_client.sync.event_loop import run

#: Number of creates that are timed in the full cluster.
_CREATES: Final = 100


def burst(
    default_count: int, in_flight: int, *, ready: bool = True
) -> Callable[[Target, Size], Round]:
    """Return a workload that creates sandboxes with one call each, `in_flight` at a time."""

    def work(target: Target, size: Size) -> Round:
        load = Load(target, ready=ready)
        run(load.burst(size.limit(default_count), in_flight))
        return load.result()

    return work


def steady(rate: int) -> Callable[[Target, Size], Round]:
    """Return a workload that creates sandboxes at a fixed rate."""

    def work(target: Target, size: Size) -> Round:
        load = Load(target, ready=False)
        run(load.keep_rate(rate, size.limit(round(rate * size.seconds)) / rate))
        return load.result()

    return work


def create_many(target: Target, size: Size) -> Round:
    """Create many sandboxes with few calls, and delete them."""
    count = size.limit(10_000)
    started = time.perf_counter()
    sandboxes = target.prism.create_many(count, **target.options("fake"))
    created = time.perf_counter()
    errors = target.count_errors([each.id for each in sandboxes])
    deleting = time.perf_counter()
    target.prism.delete_many(sandboxes)
    return Round(
        {
            "created_per_s": count / (created - started),
            "deleted_per_s": count / (time.perf_counter() - deleting),
        },
        errors,
    )


def full_cluster(target: Target, size: Size) -> Round:
    """Create many sandboxes, list them, and create some more, one after the other."""
    target.prism.create_many(size.limit(100_000), **target.options("fake"))
    started = time.perf_counter()
    target.prism.sandboxes(labels=target.labels)
    listed = time.perf_counter()
    took_s = []
    for _ in range(size.limit(_CREATES)):
        begun = time.perf_counter()
        target.prism.create(**target.options("fake"))
        took_s.append(time.perf_counter() - begun)
    figures = {"list_ms": (listed - started) * 1e3, **latencies_ms(took_s, "create_")}
    memory_mb = target.leader_memory_mb()
    return Round(figures if memory_mb is None else {**figures, "leader_memory_mb": memory_mb})


CONTROL_PLANE: Final[Sequence[Workload]] = (
    Workload(
        "one-by-one",
        "200 creates, one after the other, until committed",
        burst(200, 1, ready=False),
    ),
    Workload(
        "burst-1k",
        "1,000 single creates until READY, 256 at a time",
        burst(1000, 256),
    ),
    Workload(
        "burst-10k",
        "10,000 single creates until READY, 256 at a time",
        burst(10_000, 256),
    ),
    Workload(
        "burst-at-once",
        "10,000 single creates until READY, all at once",
        burst(10_000, 10_000),
    ),
    Workload(
        "many",
        "`create_many()` and `delete_many()` with 10,000 sandboxes",
        create_many,
    ),
    Workload(
        "steady-500",
        "500 creates per second until committed, timed from when they were due",
        steady(500),
    ),
)
FULL_CLUSTER: Final = Workload(
    "full-cluster",
    "in a cluster with 100,000 sandboxes: list all, and create one after the other",
    full_cluster,
)
