"""Which launches may use a volume at the same time."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.errors import StartError
from prism_agent.reconciler.model import Desired, Phase
from prism_agent.runtime.registry import RUNTIMES
from prism_agent.sandboxes.volume_writers import VolumeWriters


def handle(name: str, text: str) -> Any:
    runtime, *options = text.split()
    mount = pb.VolumeMount(volume_id="v", read_only="ro" in options, no_copy="nocopy" in options)
    record = SimpleNamespace(sandbox_id=name, runtime=runtime, wanted=SimpleNamespace(name=name))
    return SimpleNamespace(record=record, spec=pb.SandboxSpec(volumes=[mount]), running=None)


def node_with(*handles: Any) -> Any:
    return SimpleNamespace(
        handles={each.record.sandbox_id: each for each in handles},
        runtimes={kind.name: kind for kind in RUNTIMES},
        reconciler=SimpleNamespace(sandboxes={}),
    )


async def launch(writers: VolumeWriters, sandbox: Any) -> None:
    async with writers.admit(sandbox):
        pass


@pytest.mark.parametrize(
    ("first", "second", "waits"),
    [
        ("vm", "namespaces ro", True),
        ("gvisor ro", "vm", True),
        ("vm", "vm ro", True),
        ("vm ro", "vm", True),
        ("namespaces ro", "vm ro", True),
        ("vm ro", "vm ro", False),
        ("vm nocopy", "namespaces ro", False),
        ("namespaces", "gvisor ro", False),
    ],
)
async def test_a_machine_that_may_fill_a_volume_starts_alone(
    first: str, second: str, waits: bool
) -> None:
    handles = {"first": handle("first", first), "second": handle("second", second)}
    writers = VolumeWriters(node_with(*handles.values()))
    async with asyncio.TaskGroup() as group, writers.admit(handles["first"]):
        later = group.create_task(launch(writers, handles["second"]))
        await asyncio.sleep(0)  # it runs until its first wait
        assert later.done() is not waits


@pytest.mark.parametrize("other", ["namespaces", "gvisor", "vm"])
@pytest.mark.parametrize("machine_is_first", [True, False])
async def test_a_machine_is_the_only_writer_of_a_volume(other: str, machine_is_first: bool) -> None:
    runtimes = ("vm", other) if machine_is_first else (other, "vm")
    first = handle("first", f"{runtimes[0]} nocopy")
    second = handle("second", runtimes[1])
    writers = VolumeWriters(node_with(first, second))
    async with writers.admit(first):
        with pytest.raises(StartError, match="sandbox first writes to volume"):
            await launch(writers, second)
    first.running = Mock()
    with pytest.raises(StartError, match="sandbox first writes to volume"):
        await launch(writers, second)
    first.running = None
    await launch(writers, second)


@pytest.mark.parametrize(
    "texts", [("vm", "namespaces ro"), ("gvisor ro", "vm"), ("namespaces", "namespaces")]
)
async def test_readers_and_writers_with_shared_locks_run_together(texts: tuple[str, str]) -> None:
    first, second = map(handle, ("first", "second"), texts)
    first.running = Mock()
    await launch(VolumeWriters(node_with(first, second)), second)


@pytest.mark.parametrize("end", [Phase.STOPPING, Phase.DELETING, Desired.STOPPED, Desired.DELETED])
async def test_a_writer_waits_for_a_machine_that_is_ending(end: Phase | Desired) -> None:
    first = handle("first", "vm")
    second = handle("second", "namespaces")
    node = node_with(first, second)
    known = node.reconciler.sandboxes["first"] = Mock()
    if isinstance(end, Phase):
        known.phase = end
    else:
        known.wanted.desired = end
        first.running = Mock()
    async with asyncio.TaskGroup() as group:
        later = group.create_task(launch(VolumeWriters(node), second))
        await asyncio.sleep(0)  # it runs until its first wait
        assert not later.done()
        del node.handles["first"]
