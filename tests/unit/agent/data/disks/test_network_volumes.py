"""Volumes in a directory that several nodes have. Only one of them may use a volume."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.agent.v1.agent_pb2 import VolumeList

from prism_agent.cluster.rescue import Rescue, save_state
from prism_agent.data.disks import network_volumes
from prism_agent.data.disks.network_volumes import NetworkVolumes, open_directory
from prism_agent.data.disks.volumes import keep_releasing
from prism_agent.storage.directory import DataDirectory, NetworkDirectory
from tests.rigs.waiting import until

SIZE = 4 << 20


class Node:
    """A node that mounts nothing, and only opens the disk."""

    def __init__(self, directory: Path, name: str) -> None:
        found = NetworkDirectory(directory, open_directory(directory), name)
        self.volumes = NetworkVolumes(found, f"nd-{name}")

    def open(self, epoch: int, volume: str = "vol-1") -> Path:
        found: list[Path] = []

        def mount(path: Path) -> int:
            found.append(path)
            return 0

        self.volumes.mount(volume, SIZE, epoch, mount)
        return found[0]


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network_volumes, "_RELEASE_TIMEOUT_S", 0.0)


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a disk without a file system, which node `one` has written and released in epoch 1."""
    monkeypatch.setattr(network_volumes, "create_empty", lambda path, _: path.write_bytes(b""))
    monkeypatch.setattr(network_volumes, "_RELEASE_INTERVAL_S", 0.0)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    node = Node(tmp_path, "one")
    write(path := node.open(1), b"old")
    node.volumes.release_unused()
    return path


def write(disk: Path, text: bytes) -> None:
    with disk.open("r+b") as file:
        file.write(text)


def read(disk: Path, size: int = 3) -> bytes:
    return disk.read_bytes()[:size]


def test_late_writes_of_a_lost_node_do_not_reach_the_next_one(tmp_path: Path) -> None:
    one = Node(tmp_path, "one")
    two = Node(tmp_path, "two")
    old = one.open(1)
    write(old, b"old")
    with old.open("r+b") as still_open:
        new = two.open(2)
        assert new != old
        assert read(new) == b"old"
        still_open.write(b"BAD")
    assert read(new) == b"old"
    assert sorted(os.listdir(new.parent)) == ["claim-2", "disk-2"]
    with pytest.raises(OSError, match="is used by two now"):
        one.open(1)
    assert read(two.open(2)) == b"old"


def test_a_volume_is_not_copied_while_its_last_node_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Node(tmp_path, "one")
    two = Node(tmp_path, "two")
    disk = one.open(1)

    def write_meanwhile(_source: int, _target: int) -> bool:
        write(disk, b"new")
        return False

    monkeypatch.setattr(network_volumes, "share_blocks", write_meanwhile)
    with pytest.raises(OSError, match="node one still writes"):
        two.open(2)
    monkeypatch.undo()
    monkeypatch.setattr(network_volumes, "_RELEASE_TIMEOUT_S", 0.0)
    assert read(two.open(2)) == b"new"


def test_a_node_that_is_late_does_not_use_the_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    late = Node(tmp_path, "late")
    other = Node(tmp_path, "other")
    create = network_volumes.create_empty

    def overtake(path: Path, size_bytes: int) -> None:
        monkeypatch.setattr(network_volumes, "create_empty", create)
        other.open(2)
        create(path, size_bytes)

    monkeypatch.setattr(network_volumes, "create_empty", overtake)
    with pytest.raises(OSError, match="is used by other now"):
        late.open(1)


def test_nodes_remove_their_own_volumes_and_those_that_clients_have_removed(tmp_path: Path) -> None:
    one = Node(tmp_path, "one")
    two = Node(tmp_path, "two")

    def found() -> list[str]:
        return sorted(path.name for path in tmp_path.glob("vol-*"))

    for volume, node in (("vol-1", one), ("vol-2", one), ("vol-3", two), ("vol-4", two)):
        node.open(1, volume)
    one.volumes.remove_unlisted({"vol-1"}, (), 0.0)  # the list is older than the volumes
    assert len(found()) == 4
    one.volumes.remove_unlisted({"vol-1"}, ("vol-3",), float("inf"))
    assert found() == ["vol-1", "vol-3", "vol-4"]
    one.volumes.release_unused()
    assert found() == ["vol-1", "vol-4"]
    assert one.volumes.remove_unlisted((), (), float("inf"), rescue=True)
    assert found() == ["vol-4"]
    assert [path.stem for path in tmp_path.glob("rescued/*") if any(path.iterdir())] == ["vol-1"]


def test_a_node_releases_a_volume_for_which_the_next_one_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Node(tmp_path, "one")
    two = Node(tmp_path, "two")
    disk = one.open(1)
    monkeypatch.setattr(network_volumes, "_RELEASE_TIMEOUT_S", 30.0)
    with ThreadPoolExecutor(1) as threads:
        opened = threads.submit(two.open, 2)
        while not (disk.parent / "claim-2").exists():
            assert not opened.done()
        assert one.volumes.release_unused()
        assert opened.result(10) == disk


def test_a_node_does_not_create_volumes_where_nothing_is_mounted(tmp_path: Path) -> None:
    node = Node(tmp_path, "one")
    (tmp_path / "prism-network-volumes").write_text("dir-other\n")
    with pytest.raises(OSError, match="mount it again"):
        node.open(1)


def test_a_claim_that_is_damaged_does_not_make_an_empty_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Node(tmp_path, "one")
    two = Node(tmp_path, "two")
    disk = one.open(1)
    (disk.parent / "claim-1").write_text('{"node_id": "nd-')
    monkeypatch.setattr(network_volumes, "_RELEASE_INTERVAL_S", 0.0)
    with pytest.raises(OSError, match="claim-1 is damaged"):
        two.open(2)
    assert disk.exists()


def test_file_server_that_hangs_keeps_no_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sandboxes without network volumes need the threads of the agent."""
    node = Node(tmp_path, "one")
    node.open(1)
    monkeypatch.setattr(network_volumes, "_ANSWER_TIMEOUT_S", 0.1)
    identity = tmp_path / "prism-network-volumes"
    content = identity.read_bytes()
    identity.unlink()
    os.mkfifo(identity)  # a read waits until somebody writes
    before = set(threading.enumerate())
    for _ in range(3):
        with pytest.raises(OSError, match="does not answer"):
            node.open(1)
        with pytest.raises(OSError, match="does not answer"):
            node.volumes.release_unused()
    (waiting,) = set(threading.enumerate()) - before
    identity.write_bytes(content)  # the server answers again
    waiting.join()
    identity.unlink()
    identity.write_bytes(content)
    monkeypatch.undo()
    node.open(1)


async def test_a_volume_that_the_leader_may_have_forgotten_is_set_aside(tmp_path: Path) -> None:
    node = Node(tmp_path, "one")
    data = DataDirectory(tmp_path / "data")
    write(disk := node.open(1), b"old")
    save_state(data, must_rescue_network_volumes=True)
    Rescue(data, Mock(), Mock(network=node.volumes)).apply_volume_list(VolumeList())
    await until(lambda: not data.state.must_rescue_network_volumes)
    data.close()
    assert not disk.exists()
    assert [read(each) for each in disk.parents[1].rglob(disk.name)] == [b"old"]


@pytest.mark.parametrize(("name", "epoch"), [("one", 1), ("two", 2)])
def test_data_survives_the_removal_of_a_damaged_claim(
    tmp_path: Path, disk: Path, name: str, epoch: int
) -> None:
    disk.with_name("claim-1").unlink()
    assert read(Node(tmp_path, name).open(epoch)) == b"old"


def test_a_node_does_not_choose_between_disks_without_claims(tmp_path: Path, disk: Path) -> None:
    disk.with_name("claim-1").rename(disk.with_name("disk-2"))
    with pytest.raises(OSError, match="several disks"):
        Node(tmp_path, "two").open(3)
    assert read(disk) == b"old"


def test_a_node_that_stalls_while_it_reads_claims_destroys_no_disk(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listdir = os.listdir

    def overtake(path: Path) -> list[str]:
        monkeypatch.setattr(os, "listdir", listdir)
        names = listdir(path)
        assert Node(tmp_path, "two").open(2) == disk
        return names

    monkeypatch.setattr(os, "listdir", overtake)
    with pytest.raises(OSError, match="is used by two now"):
        Node(tmp_path, "one").open(1)
    assert read(disk) == b"old"


def test_a_node_completes_its_own_empty_claim(tmp_path: Path, disk: Path) -> None:
    disk.with_name("claim-2").touch()  # the file server was full
    assert Node(tmp_path, "two").open(2) == disk


def test_a_node_keeps_the_draft_of_a_later_epoch(tmp_path: Path, disk: Path) -> None:
    (draft := disk.with_name("disk-2.new")).touch()
    Node(tmp_path, "one").open(1)
    assert draft.exists()


def test_the_size_of_a_volume_includes_its_disk(tmp_path: Path, disk: Path) -> None:
    write(disk, os.urandom(100_000))
    assert Node(tmp_path, "two").volumes.used_bytes()["vol-1"] >= 100_000


@pytest.mark.parametrize("content", [b"{", b'{"node_id": "\xff"}'])
@pytest.mark.usefixtures("disk")
def test_a_damaged_claim_does_not_keep_other_volumes(tmp_path: Path, content: bytes) -> None:
    node = Node(tmp_path, "one")
    node.open(1, "vol-2")
    damaged, other = tmp_path.glob("vol-*")
    (damaged / "claim-1").write_bytes(content)
    assert not node.volumes.remove_unlisted((), (), float("inf"))
    assert not other.exists()


async def test_a_shutdown_does_not_wait_for_a_release_that_hangs() -> None:
    answer = threading.Event()
    release = Mock(side_effect=answer.wait)
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(keep_releasing(Mock(release_unused=release)))
        try:
            await until(lambda: release.called)
            task.cancel()
            await until(task.done)
        finally:
            answer.set()


@pytest.mark.parametrize("name", ["disk-1", "disk-2.new", "claim-2"])
def test_a_link_of_a_hostile_node_is_not_followed(tmp_path: Path, disk: Path, name: str) -> None:
    (private := tmp_path / "private").touch()
    disk.with_name(name).unlink(missing_ok=True)
    disk.with_name(name).symlink_to(private)
    with pytest.raises(OSError, match="not a regular file"):
        Node(tmp_path, "two").open(2)
    assert not private.read_bytes()


def test_the_directory_of_a_volume_cannot_be_a_link(tmp_path: Path, disk: Path) -> None:
    (tmp_path / "vol-2").symlink_to(disk.parent)
    with pytest.raises(OSError, match="is a link"):
        Node(tmp_path, "two").open(2, "vol-2")


def test_a_copy_that_fails_leaves_no_file(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Node(tmp_path, "one").open(1)
    monkeypatch.setattr(network_volumes, "share_blocks", Mock(side_effect=OSError("no space")))
    with pytest.raises(OSError, match="no space"):
        Node(tmp_path, "two").open(2)
    assert list(disk.parent.glob("disk-*")) == [disk]


def test_two_threads_can_release_at_once(
    tmp_path: Path, disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Node(tmp_path, "one")
    node.open(1)
    node.open(1, "vol-2")

    def overtake(_: int) -> None:
        monkeypatch.setattr(os, "fsync", lambda _: None)
        node.volumes.release_unused()

    monkeypatch.setattr(os, "fsync", overtake)
    assert node.volumes.release_unused()
    assert disk.exists()
