"""Snapshots for members that are far behind, and full or damaged disks."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import lmdb
import pytest

from prism_contract.errors import PrismError
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode, logs_on_failure
from tests.rigs.programs import run_program
from tests.rigs.runbooks import Machine
from tests.rigs.waiting import wait_for


def test_follower_far_behind_receives_a_snapshot(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, "--snapshot-entries=50", "--batching-enabled=false") as made:
        behind = made.followers()[0]
        behind.kill()
        leader = made.leader()
        for number in range(150):
            leader.create(f"s{number}")
        wait_for("the leader compacts", lambda: "snapshot 1" in leader.log)
        behind.start().wait_ready()
        assert len(behind.list_all()) == 150
        assert "installing snapshot" in behind.log
        behind.create("through-it")

        # It restarts from the snapshot and continues.
        assert behind.stop() == 0
        behind.start().wait_ready()
        assert len(behind.list_all()) == 151
        directories = [node.data / "snapshots" for node in made.nodes]
        wait_for("old snapshots go", lambda: all(len(os.listdir(it)) <= 2 for it in directories))


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """The mount point of a tmpfs of 100 MB."""
    path = tmp_path / "disk"
    path.mkdir()
    needs.agent_rights.check()
    run_program("mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", path)
    yield path
    run_program("umount", "-l", path)


def _fill(path: Path, free_bytes: int) -> Path:
    """Fill the disk except for `free_bytes`; return the file that takes the space."""
    ballast = path / "ballast"

    def is_filled() -> bool:
        with ballast.open("wb") as file:
            status = os.statvfs(path)
            try:
                os.posix_fallocate(file.fileno(), 0, status.f_bavail * status.f_frsize - free_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                return False  # the control node has written meanwhile
        return True

    wait_for("the disk is full", is_filled)
    return ballast


def test_writes_are_refused_only_while_the_disk_is_full(tmp_path: Path, small_disk: Path) -> None:
    node = ControlNode(tmp_path / "node", "n1", ["--bootstrap"])
    node.data = small_disk / "data"
    with logs_on_failure(node):
        ballast = _fill(small_disk, 0)
        assert node.start().wait() == 1
        assert "--data-dir" in node.log
        ballast.unlink()
        node.start().wait_ready()
        kept = [node.create(f"s{number}").id for number in range(5)]
        # Less than the reserve is free, so a write is refused before it is proposed.
        ballast = _fill(small_disk, 8 * 2**20)
        node.wait_readyz(503, "the disk is full: writes are refused")
        with pytest.raises(PrismError) as caught:
            node.call("CreateSandbox")
        assert caught.value.reason == "DISK_FULL"
        assert caught.value.retry_after_s
        assert [row.id for row in node.list_all()] == kept

        assert node.metric('prism_batcher_rejected_total{op="create"}') == 1
        assert node.cluster().warnings

        # With no space at all, a restarted process stays up and reports the reason.
        ballast.unlink()
        ballast = _fill(small_disk, 0)
        node.kill()
        node.start()
        node.wait_readyz(503, "the disk is full")
        assert [row.id for row in node.list_all()] == kept
        ballast.unlink()
        node.wait_ready()
        assert [row.id for row in node.list_all()] == kept
        kept.append(node.create("again").id)
        assert node.stop() == 0
        assert "Traceback" not in node.log
        node.start().wait_ready()
        assert [row.id for row in node.list_all()] == kept
        _fill(small_disk, 0)
        node.wait_readyz(503, "the disk is full")
        _move_data(node, tmp_path / "large")


def _move_data(node: ControlNode, disk: Path) -> None:
    """Move the data to another disk, as docs/operations/troubleshooting.md says."""
    disk.mkdir()
    # The first commands look for large files of the whole machine, and remove old logs.
    names = {
        "/mnt/large": str(disk),
        "/var |": f"{node.data} |",
        "journalctl --vacuum-size=500M": "true",
    }
    kept = [row.id for row in node.list_all()]
    try:
        Machine(node, names).follow("Full disks")
        assert [row.id for row in node.list_all()] == kept
        node.create("on-the-new-disk")
        node.stop()
    finally:
        run_program("umount", "-l", node.data, status=None)  # a failed runbook has mounted nothing


def test_damaged_snapshot_and_truncated_database_are_refused(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, "--snapshot-entries=10", "--batching-enabled=false") as one:
        (node,) = one.nodes
        for _ in range(30):
            node.create()
        wait_for("a snapshot", lambda: node.metric("prism_raft_snapshot_bytes") > 0)
        assert node.stop() == 0
        for snapshot in (node.data / "snapshots").glob("*.snapshot"):
            content = bytearray(snapshot.read_bytes())
            content[len(content) // 2] ^= 1
            snapshot.write_bytes(content)
        assert node.start().wait() == 1
        assert "is corrupt" in node.log

        database = node.data / "log" / "data.mdb"
        with lmdb.open(str(database.parent), max_dbs=2, readonly=True) as environment:
            used = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
        os.truncate(database, used * 2 // 3 // 4096 * 4096)
        assert node.start().wait() == 1
        assert "was truncated" in node.log
        assert "Traceback" not in node.log


def test_leader_with_a_full_disk_transfers_leadership(tmp_path: Path, small_disk: Path) -> None:
    with Cluster(tmp_path, 3, start=False) as made:
        small = made.nodes[0]
        small.data = small_disk / "data"
        made.start()
        small.take_lead()
        kept = small.create("before").id
        _fill(small_disk, 8 * 2**20)
        other = wait_for(
            "another leads", lambda: next((n for n in made.nodes if n.leads and n != small), None)
        )
        assert "the disk is full: transferring leadership to" in small.log
        # The node with the full disk still forwards writes.
        later = small.create("after").id
        assert {row.id for row in other.list_all()} == {kept, later}
