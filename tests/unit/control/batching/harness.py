"""A batcher with a fake clock, and a replacement for the driver that commits its entries."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from prometheus_client import CollectorRegistry

from prism_contract.errors import PrismError
from prism_control.batching.admission import AdmissionControl
from prism_control.batching.batcher import Batcher, EntryBatch
from prism_control.batching.request_queue import BatchingSettings
from prism_control.metrics import BatcherMetrics
from prism_control.state import commands
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.machine import Machine
from prism_control.state.results import Result
from prism_control.state.specs import Spec
from prism_daemon_base import caller


class Clock:
    """Replaces the `time` module in the batcher; tests set `now`, in seconds."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def time_ns(self) -> int:
        return int(self.now * 1e9)


class Bench:
    """A batcher on a state machine; `commit` applies entries as the driver would."""

    def __init__(self, settings: BatchingSettings) -> None:
        self.registry = CollectorRegistry()
        self.wakes = 0
        self.room = True
        self.admission = AdmissionControl()
        self.machine = Machine()
        self.batcher = Batcher(
            settings=settings,
            metrics=BatcherMetrics(self.registry),
            wake=self._wake,
            has_free_space=lambda: self.room,
            check=lambda command: None,
            machine=lambda: self.machine,
            are_more_coming=self.admission.has_waiting_creates,
        )

    def _wake(self) -> None:
        self.wakes += 1

    def submit(self, command: Command, size: int = 256) -> asyncio.Task[Result]:
        return asyncio.get_running_loop().create_task(self.batcher.submit(command, size))

    def submit_all(self, *group: Command) -> asyncio.Task[list[Result | PrismError]]:
        submitted = self.batcher.submit_all([(command, 1) for command in group])
        return asyncio.get_running_loop().create_task(submitted)

    def commit(self, batches: Sequence[EntryBatch]) -> None:
        for batch in batches:
            results, _ = self.machine.apply(self.machine.applied_index + 1, batch.data)
            batch.resolve(results)


def spec() -> Spec:
    return Spec("host", 100, 2**28, 2**28, 64)


def create(name: str, request_id: str = "") -> CreateSandbox:
    return CreateSandbox(request_id, b"f", f"sb-{name}", name, spec())


def names(batches: Sequence[EntryBatch]) -> list[list[str]]:
    return [
        [getattr(item, "name", None) or item.sandbox for item in commands.decode(b.data).items]  # type: ignore[union-attr]
        for b in batches
    ]


@contextmanager
def as_client(name: str) -> Iterator[None]:
    token = caller.client.set(name)
    try:
        yield
    finally:
        caller.client.reset(token)


async def settle() -> None:
    for _ in range(3):
        await asyncio.sleep(0)
