"""Volumes that go to another node as their files. `test_exact_copies.py` moves sandboxes too."""

import os
import stat
import subprocess
from pathlib import Path

import pytest

from prism_agent.data.chunks.fetcher import DataUnavailableError, Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.disk import create_empty
from prism_agent.data.snapshots import layer_format
from prism_agent.data.snapshots.transfer import FilesBlob, index_files, receive_files
from prism_agent.data.snapshots.tree import Change, Directory, File
from prism_contract.limits import MIB
from tests import needs
from tests.unit.agent.data.chunks.senders import NEVER, Sender
from tests.unit.agent.data.snapshots.builders import SIZE_BYTES, mounted, volume_with

pytestmark = needs.root

#: Also the names that mean something on the disk of a sandbox.
_ODD_FILES = """
mkdir -p lost+found/d 0/work/index a/work/work mounts
for it in lost+found/d 0/work/index a/work/work mounts; do echo $it > $it/f; done
head -c 3M /dev/urandom > large; cp large copy; ln large a/linked; seq 3000 | split -l 9 - a/x
truncate -s 1G sparse; echo middle | dd of=sparse bs=4096 seek=99 conv=notrunc
for it in $(seq 200 2 300); do echo $it | dd of=sparse bs=4096 seek=$it conv=notrunc; done
ln -s /etc/passwd link; mkfifo pipe; mknod whiteout c 0 0; touch "$(printf '\\377')"
chown -h 12:34 link large .; chmod 6751 large; chmod 1770 .; touch -d @-5.123456789 copy
"""


def receive(sender: Sender, disk: Path) -> None:
    fetcher = Fetcher(ChunkStore(disk.with_name("chunks")), lambda _: ())
    index = fetcher.read_index(sender.blob.id, [sender])
    receive_files(
        fetcher=fetcher,
        index=index,
        sources=[sender],
        stop=NEVER,
        disk=disk,
        size_bytes=SIZE_BYTES,
        disks=None,
        owner="",
    )


def describe(disk: Path) -> dict[Path, object]:
    found: dict[Path, object] = {}
    with mounted(disk) as top:
        for path in (top, *top.rglob("*")):
            it = path.stat(follow_symlinks=path == top)
            facts: list[object] = [it.st_mode, it.st_uid, it.st_gid, it.st_mtime_ns, it.st_nlink]
            if stat.S_ISLNK(it.st_mode):
                facts.append(path.readlink())
            else:
                facts += ((name, os.getxattr(path, name)) for name in sorted(os.listxattr(path)))
            if stat.S_ISREG(it.st_mode):
                with path.open("rb") as file:
                    facts += (it.st_size, it.st_blocks // 64, hash(file.read(SIZE_BYTES)))
            found[path.relative_to(top)] = stat.S_ISCHR(it.st_mode) or facts
    return found


def test_a_volume_arrives_exactly_and_neither_node_stores_its_data_twice(tmp_path: Path) -> None:
    attributes = {"user.overlay.opaque": b"y", "user.other": b""}
    sender = Sender(volume_with(tmp_path / "old", _ODD_FILES, **attributes))
    assert os.listdir(tmp_path) == ["old"]
    receive(sender, tmp_path / "new")
    assert not [each for each in (tmp_path / "chunks").rglob("*") if each.is_file()]
    # So many files need a worker, which may fetch the manifest again.
    data = range(sender.blob.index.content_chunks, sender.blob.index.count)
    assert sorted(it for it in sender.sent if it in data) == [*data]
    assert describe(tmp_path / "old") == describe(tmp_path / "new")


@pytest.mark.parametrize(
    "script",
    ["cat /dev/urandom > large", "split -b 30000 -a 4 /dev/urandom", "seq 16400 | xargs touch"],
)
def test_a_full_volume_fits_into_its_new_disk(tmp_path: Path, script: str) -> None:
    receive(Sender(volume_with(tmp_path / "old", f"! {script}")), tmp_path / "new")
    assert describe(tmp_path / "old") == describe(tmp_path / "new")


def test_a_node_whose_disk_is_full_can_send_a_volume(tmp_path: Path) -> None:
    create_empty(tmp_path / "node", 16 * MIB)
    with mounted(tmp_path / "node") as node:
        volume_with(node / "old", "head -c 4M /dev/urandom > large; seq 99 | split -l 1")
        subprocess.run(["sh", "-c", "! cat /dev/zero > ballast"], cwd=node, check=True)
        receive(Sender(index_files(node / "old", None, NEVER, "")), tmp_path / "new")
        assert describe(node / "old") == describe(tmp_path / "new")


def test_a_write_that_the_disk_of_the_node_refuses_fails_the_transfer(tmp_path: Path) -> None:
    """Programs do not notice that: it happens when the kernel writes their data back."""
    sender = Sender(volume_with(tmp_path / "old", "head -c 30M /dev/urandom > large"))
    create_empty(tmp_path / "node", 16 * MIB)
    with mounted(tmp_path / "node") as node, pytest.raises(OSError, match="write the new disk"):
        receive(sender, node / "new")


def test_a_file_that_changes_after_the_offer_fails_the_transfer(tmp_path: Path) -> None:
    sender = Sender(volume_with(tmp_path / "old", "echo one > file"))
    with mounted(tmp_path / "old") as top, (top / "file").open("r+b") as file:
        file.write(b"two")
    with pytest.raises(DataUnavailableError, match="wrong data"):
        receive(sender, tmp_path / "new")


def test_a_hard_link_to_a_symbolic_link_leads_nowhere(tmp_path: Path) -> None:
    (outside := tmp_path / "outside").touch(mode=0o600)
    files = {
        b"a": File(stat.S_IFLNK | 0o777, target=bytes(outside), link=1),
        b"b": File(stat.S_IFREG | 0o4777, uid=5, link=1),
    }
    root = Change(b"0/upper", Directory(File(stat.S_IFDIR), b"", files), is_new=True)
    receive(Sender(FilesBlob(Path(), *layer_format.encode_files([root]))), tmp_path / "new")
    assert outside.stat().st_mode & 0o7777 == 0o600
    assert outside.stat().st_uid == 0
