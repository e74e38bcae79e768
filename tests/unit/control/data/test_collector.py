"""What the leader has deleted on nodes and in the object store, and which references it ends."""

import asyncio
import time
from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest
from prism.agent.v1 import agent_pb2
from prism.image.v1.image_pb2 import Image
from prism.snapshot.v1.snapshot_pb2 import Snapshot

from prism_agent.api import pages
from prism_agent.api.images import ImageService
from prism_agent.api.snapshots import SnapshotService
from prism_contract.errors import WrongStateError
from prism_control.data import collector, records
from prism_control.state.commands import SetNodeImages
from prism_control.state.nodes import OBJECT_STORE_LABEL, Inventory
from prism_control.state.objects import Kind
from prism_daemon_base.objects import object_reference
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register
from tests.rigs.waiting import until


@pytest.fixture
async def leader(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Leader]:
    for name in ("_INTERVAL_S", "_AGAIN_S", "_NAMES_S", "_STORE_MIN_S", "_FULL_LISTING_INTERVAL_S"):
        monkeypatch.setattr(collector, name, 0.001)
    made = Leader()
    labels = ((OBJECT_STORE_LABEL, "s"),)
    made.run(*(register(key, address=key, labels=labels) for key in ("n1", "n2")))
    running = asyncio.get_running_loop().create_task(
        collector.Collector(made.api, lambda _: False).run()
    )
    yield made
    assert running.cancel()
    await asyncio.wait([running])


async def test_only_what_has_a_tombstone_is_deleted_also_while_a_node_hangs(leader: Leader) -> None:
    deleted = set[str]()
    leader.agents["DeleteImage"] = lambda node, request: (
        asyncio.Future() if node == "n1" else deleted.add(request.image)
    )
    async with records.leased(leader.api) as lease:
        of_old_leader = leader.begin_save("app:2").rows[0]
        written = object_reference("", lease)
        leader.hold("n2", written, of_old_leader.reference, "@ffffffffffff-1-0")
        old = leader.save("app:1", "n1", "n2")
        _ = leader.save("app:1", "n2")
        await until(lambda: len(deleted) >= 2)
        assert deleted == {old.reference, of_old_leader.reference}
    await until(lambda: written in deleted)
    assert len(deleted) == 3


async def test_a_name_ends_with_its_ttl_or_when_no_node_has_a_cache(leader: Leader) -> None:
    now_ms = int(time.time() * 1000)
    ended = leader.save("snapshot://expired", expire_ms=1, create_ms=now_ms)
    leader.save("evicted:1", kind=Kind.BUILD_CACHE)
    kept = [
        leader.save("lost:1"),
        leader.save("cached:1", "n1", kind=Kind.BUILD_CACHE),
        leader.save("coming:1", origin="west", create_ms=now_ms),
        leader.save("snapshot://on-no-node", expire_ms=2 * now_ms),
        leader.save("snapshot://later", "n1", expire_ms=2 * now_ms),
    ]
    await until(lambda: ended.reference not in leader.machine.catalogue.rows)
    assert list(leader.machine.catalogue.rows.values()) == kept


async def test_a_leader_whose_clock_is_ahead_removes_no_name_early(leader: Leader) -> None:
    cluster_ms = int(time.time() * 1000) - 86_400_000
    for member_id in (2, 3):
        leader.api.clock.record(member_id, cluster_ms)
    ended = leader.save("snapshot://expired", "n1", expire_ms=cluster_ms - 1000)
    kept = leader.save("snapshot://later", "n1", expire_ms=cluster_ms + 3_600_000)
    leader.agents["DeleteSnapshot"] = lambda *_: None
    await until(lambda: ended.reference not in leader.machine.catalogue.rows)
    assert kept.reference in leader.machine.catalogue.rows


async def test_a_folder_is_forgotten_only_after_a_node_has_removed_it(leader: Leader) -> None:
    answers = [WrongStateError("the store is slow"), agent_pb2.RemoveFolderResponse()]
    leader.agents["RemoveFolder"] = remove = Mock(side_effect=answers)
    leader.upload(leader.save("kept:1"))
    leader.upload(row := leader.save("old:1"))
    leader.remove(row)
    await until(lambda: not leader.machine.catalogue.stored.garbage)
    assert [call.args[1].folder for call in remove.call_args_list] == ["old:1"] * 2


async def test_garbage_outside_of_the_inventory_is_found_on_each_page(
    leader: Leader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "_LISTED_MAX", 1)
    images = [leader.save(f"app:{it}") for it in "abc"]
    snapshots = [leader.save(f"snapshot://{it}") for it in "ab"]
    names = [it.reference.removeprefix("snapshot://") for it in snapshots]
    store = Mock(
        list=lambda: [Image(references=[it.reference]) for it in images],
        all=lambda: [Snapshot(name=it) for it in names],
    )
    agent = Mock(_store=store, _to_proto=lambda it: it)
    deleted = set[str]()
    start = asyncio.get_running_loop().create_task
    leader.agents = {
        "ListImages": lambda _, it: start(ImageService.ListImages(agent, it, Mock())),
        "ListSnapshots": lambda _, it: start(SnapshotService.ListSnapshots(agent, it, Mock())),
        "DeleteImage": lambda _, it: deleted.add(it.image),
        "DeleteSnapshot": lambda _, it: deleted.add(it.name),
    }
    leader.run(SetNodeImages("n1", "i1", (), Inventory(unlisted=5)))
    leader.remove(images[-1])
    leader.remove(snapshots[-1])
    await until(lambda: len(deleted) >= 2)
    assert deleted == {images[-1].reference, names[-1]}
