"""A node reports the changes of its snapshots without looking at the other snapshots."""

import random
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from prism.agent.v1 import agent_pb2

from prism_agent.cluster.registration import NodeData, ReportedImages
from prism_agent.data.replicas.inventory import Inventory
from prism_agent.data.snapshots.meter import SnapshotMeter
from prism_agent.data.snapshots.snapshot import Snapshot, SourceDisk
from prism_agent.data.snapshots.store import SnapshotStore
from prism_contract.threads import run_in_thread
from tests.unit.agent.data.snapshots.builders import open_store, snapshot

_RUN_IN_THREAD = "prism_agent.data.snapshots.meter.run_in_thread"


class Leader:
    """Adds up the reports of a node, which has at most one image."""

    def __init__(self, store: SnapshotStore) -> None:
        self.meter = SnapshotMeter(store, tuple)
        self.images = Mock(chunks=Mock(damaged=set()))
        self.images.records.return_value = []
        inventory = Inventory(self.images, store, self.meter.take_changes)
        self._reported = ReportedImages(lambda: NodeData((), *inventory.build()))
        self.objects: dict[str, agent_pb2.ReportedObject] = {}

    def listen(self) -> None:
        self._reported.report_now()
        report = self._reported.changes() or agent_pb2.NodeImages()
        for reference in report.gone:
            del self.objects[reference]
        self.objects |= {each.reference: each for each in report.inventory.listed}

    def register(self) -> None:
        """Lose a report with its session, and begin the next session."""
        self._reported.report_now()
        self._reported.changes()
        self.objects = {it.reference: it for it in self._reported.current().inventory.listed}


@pytest.mark.parametrize("objects_max", [4, 100])
async def test_the_reports_add_up_to_what_the_node_has(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, objects_max: int
) -> None:
    monkeypatch.setattr("prism_agent.data.replicas.inventory.INVENTORY_OBJECTS_MAX", objects_max)
    store = open_store(tmp_path)
    leader = Leader(store)
    choice = random.Random(1)
    layers = [f"{number:064x}" for number in range(4)]
    image = Mock(digest="image", names={}, blobs=set())
    for number in range(400):
        name = f"{choice.choice('ab')}.1/{choice.randrange(5)}"
        if (found := store.find(name)) is None:
            new = snapshot(name, layers=tuple((it, 0) for it in choice.sample(layers, 2)))
            new = msgspec.structs.replace(
                new,
                create_time_s=choice.randrange(3),
                data_bytes=number,
                image_digest="image",
                is_copy=choice.random() < 0.5,
                is_partial=choice.random() < 0.5,
            )
            store.table.put(new)
        elif found.is_partial:
            store.table.put(msgspec.structs.replace(found, is_partial=False))
        else:
            store.table.remove(name)
        if number % 7 == 0:
            await leader.meter.measure()
        if number % 11 == 0:
            store.layers.chunks.damaged = {*choice.sample(layers, choice.randrange(2))}
        if number % 13 == 0:
            leader.images.records.return_value = [image] * choice.randrange(2)
        if number % 3:
            continue
        if number % 10 == 0:
            leader.register()
        else:
            leader.listen()
        snapshots = store.table.by_name.values()
        lacks_image = not leader.images.records()
        expected = {
            it.reference: not store.is_intact(it) or (it.is_copy and lacks_image)
            for it in snapshots
        }
        entries = leader.objects.values()
        listed = {it.reference: it.is_partial for it in entries if not it.is_only_size}
        assert listed.items() <= expected.items()
        assert len(listed) == min(objects_max, len(expected))
        assert {it.reference: it.size_bytes for it in entries} == leader.meter.sizes()
        assert expected.keys() <= leader.meter.sizes().keys()
        assert store.all() == sorted(snapshots, key=lambda it: -it.create_time_s)
        assert store.with_layer(layers[0]) == [it for it in store.all() if layers[0] in it.blobs]
        assert dict(store.table.stacks) == Counter(it.blobs for it in snapshots)
        complete = {blob for it in snapshots if not it.is_partial for blob in it.blobs}
        assert {*store.complete_blobs()} == complete
        paid = {blob for it in snapshots if it.owner == "a.1" for blob in it.blobs}
        assert store.unpaid_layers("a.1", layers) == {*layers} - paid


async def test_a_snapshot_and_its_removal_read_no_other_snapshot(
    tmp_path: Path, disk: SourceDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(tmp_path / "snapshots")
    leader = Leader(store)
    for number in range(1000):
        store.table.put(snapshot(f"other-{number}", number))
    leader.listen()
    reads = Counter[str]()

    def count(name: str, read: property) -> property:
        def get(self: Snapshot) -> object:
            reads[name] += self.name.startswith("other")
            return read.__get__(self)

        return property(get)

    for name in ("blobs", "reference", "owner"):
        monkeypatch.setattr(Snapshot, name, count(name, getattr(Snapshot, name)))
    saved = await store.save(snapshot(), disk)
    leader.listen()
    assert saved.reference in leader.objects
    await store.delete(saved)
    leader.listen()
    assert leader.objects[saved.reference].is_only_size
    assert not store.layers.chunks.ids()
    assert reads.total() == 0


async def test_a_snapshot_that_arrives_during_a_measurement_keeps_its_estimate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(tmp_path)
    leader = Leader(store)
    store.table.put(snapshot("first"))
    late = msgspec.structs.replace(snapshot("late", 2), data_bytes=7)

    async def add_meanwhile(work: Callable[[], object]) -> object:
        store.table.put(late)
        leader.listen()
        return await run_in_thread(work)

    with monkeypatch.context() as patch:
        patch.setattr(_RUN_IN_THREAD, add_meanwhile)
        await leader.meter.measure()
    leader.listen()
    assert leader.objects[late.reference].size_bytes == 7
    await leader.meter.measure()
    leader.listen()
    assert leader.objects[late.reference].size_bytes == 0  # it has no layers


async def test_a_failed_measurement_is_repeated_without_a_further_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(tmp_path)
    leader = Leader(store)
    store.table.put(kept := snapshot("kept"))
    store.table.put(removed := snapshot("removed", 2))
    await leader.meter.measure()
    store.table.remove(removed.name)
    with monkeypatch.context() as patch:
        patch.setattr(_RUN_IN_THREAD, AsyncMock(side_effect=OSError))
        await leader.meter.measure()
    leader.listen()
    assert leader.objects[removed.reference].is_only_size
    await leader.meter.measure()
    leader.listen()
    assert leader.objects.keys() == {kept.reference}
