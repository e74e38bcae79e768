"""Copies of snapshots in a real registry, and the nodes that lose their own."""

import asyncio
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.images.credentials import Credentials
from prism_agent.images.errors import ImageDeniedError, ImageError
from prism_agent.images.network.client import RegistryClient
from prism_agent.registry.images import ImageCopies
from prism_agent.snapshots.registry import SnapshotRegistry
from prism_agent.snapshots.snapshot import Snapshot, SourceDisk
from prism_common.limits import MIB
from tests.integration.agent.steps import wait_until
from tests.registry import PASSWORD, USER, Registry, open_registries, run_registry
from tests.unit.agent.snapshots.conftest import open_store, snapshot


class Node:
    """The snapshots of a node, and their copies in a repository."""

    def __init__(self, directory: Path, registry: Registry, repository: str = "snapshots") -> None:
        self.store, self.credentials = open_store(directory), Credentials(None)
        settings = open_registries(registry.address).registries
        self.client = RegistryClient(registry.address, repository, self.credentials, settings)
        # All snapshots here have the image `host`, of which there are no copies.
        self.copies = SnapshotRegistry(self.store, self.client, ImageCopies(Mock(), self.client))

    async def send(self, record: Snapshot, disk: SourceDisk) -> str:
        """Save a snapshot, and send all. Return why this one was not sent, or an empty text."""
        upload = self.copies.upload(await self.store.save(record, disk))
        assert upload is not None
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self.copies.run())
            await wait_until(lambda: upload.is_complete or bool(upload.problem))
            sending.cancel()
        return upload.problem


async def test_another_node_gets_the_snapshots_of_a_lost_one(
    registry: Registry, tmp_path: Path, disk: SourceDisk
) -> None:
    one, two = (Node(tmp_path / name, registry, "lost") for name in ("one", "two"))
    # Tags cannot be as long as these names.
    names = ["ready", "blue.3/ready", *(f"{'p' * 63}.{each}/{'s' * 63}" for each in (17, 18))]
    one.copies.stop(await one.store.save(snapshot("being-removed", 9), disk))
    for number, name in enumerate(names):
        assert await one.send(snapshot(name, number, request_id="r"), disk) == ""
    assert sorted(each.name for each in await two.copies.list()) == sorted(names)
    assert "is another snapshot, of web" in await two.send(snapshot(names[1], 8), disk)

    assert await two.copies.fetch(names[3], lambda _: None)
    found = two.store.find(names[3])
    assert found is not None
    assert (found.id, found.request_id) == (f"snap-{3:020}", "")
    assert two.store.disk(found).read_bytes() == disk.path.read_bytes()
    assert two.store.disk(found).stat().st_blocks * 512 < MIB
    assert [await two.copies.remove("ready") for _ in range(2)] == [True, False]
    assert not await two.copies.fetch("ready", lambda _: None)


async def test_registry_that_needs_a_password_and_deletes_nothing(
    tmp_path: Path, disk: SourceDisk
) -> None:
    with run_registry(tmp_path, needs_login=True, can_delete=False) as strict:
        node = Node(tmp_path / "one", strict)
        with pytest.raises(ImageDeniedError, match="prismctl image login"):
            await node.copies.find("ready")
        node.credentials.set_logins([(strict.address, USER, PASSWORD)])
        # The name of a removed snapshot is free again.
        for number in range(2):
            assert await node.send(snapshot("ready", number), disk) == ""
            node.store.remove(*node.store.all())
            assert [await node.copies.remove("ready") for _ in range(2)] == [True, False]
            assert await node.copies.list() == []


def test_a_manifest_stays_while_it_has_another_tag(registry: Registry, tmp_path: Path) -> None:
    client = Node(tmp_path, registry, "shared").client
    config = {"mediaType": "text/plain", "digest": client.add_blob(b"one"), "size": 3}
    for tag in "ab":
        client.write_manifest(tag, {"config": config, "layers": []})
    assert [client.remove("a", tag_only=True) for _ in range(2)] == [True, False]
    assert client.tags() == ["b"]
    assert client.read_manifest("b")


async def test_damaged_parts_are_not_used(
    tmp_path: Path, disk: SourceDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.snapshots.registry._ATTEMPT_S", 0.0)
    with run_registry(tmp_path) as own:
        one, two = (Node(tmp_path / name, own) for name in ("one", "two"))
        assert await one.send(snapshot("bad"), disk) == ""
        blob = max(own.directory.glob("**/data"), key=lambda path: path.stat().st_size)
        blob.write_bytes(blob.read_bytes()[:-9] + b"x" * 9)
        with pytest.raises(ImageError, match="damaged data"):
            await two.copies.fetch("bad", lambda _: None)
    assert two.store.all() == os.listdir(tmp_path / "two") == []
