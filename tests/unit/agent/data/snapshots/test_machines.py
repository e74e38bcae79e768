"""Snapshots of virtual machines: blobs that change by blocks, and the disks that lie on them."""

import os
import random
import subprocess
import threading
from array import array
from pathlib import Path

import pytest
from msgspec.structs import replace

from prism_agent.data.chunks.blob import Index, blake3_digest
from prism_agent.data.disks import rescue, saved_machine
from prism_agent.data.disks.block_map import BLOCK_BYTES, map_of, prepare_map
from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.saved_machine import SavedMachine, find_saved, ticket_of
from prism_agent.data.snapshots import machines
from prism_agent.data.snapshots.meter import SnapshotMeter
from prism_agent.data.snapshots.snapshot import Snapshot, SnapshotQuotaError, SourceDisk
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.linux import loop_device
from prism_agent.runtime.vm import qemu
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.programs import checked
from tests.unit.agent.data.snapshots.builders import open_store, snapshot

SAVED = SavedMachine(machine="kind", disk_bytes=4 * MIB, memory_bytes=2 * MIB, state_bytes=5)
FILES = (GUEST_HEADER + random.Random(1).randbytes(3 * MIB)).ljust(SAVED.disk_bytes, b"\0")
SECRET = b"secret in memory"


class Node:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.store: SnapshotStore = open_store(directory / "snapshots")
        self.disk = directory / "disk"
        self.disk.write_bytes(FILES)
        with self.disk.open("r+b") as file:
            os.pwrite(file.fileno(), SECRET, SAVED.memory_offset + MIB)
            os.pwrite(file.fileno(), b"state", SAVED.state_offset)
            saved_machine.write_header(file.fileno(), SAVED)

    async def save(
        self, disk: Path, base: Snapshot | None = None, quota: int = 0, *, with_memory: bool = True
    ) -> Snapshot:
        source = SourceDisk(disk, None, threading.Event(), True, base.blobs if base else ())
        record = snapshot(f"s{len(self.store.all())}", len(self.store.all()))
        record = replace(record, create_time_s=len(self.store.all()))
        return await self.store.save(record, source, quota, with_memory=with_memory)

    def copy(self, blob_id: str) -> Path:
        (disk := self.directory / "copy/disk").parent.mkdir(exist_ok=True)
        machines.make_disk(
            self.store.layers.loader.fetcher, blob_id, disk, SAVED.disk_bytes, lambda: None
        )
        return disk

    def read(self, saved: Snapshot) -> bytes:
        blob = self.store.layers.chunks.open(*saved.blobs)
        device = bytearray(blob.index.device_bytes)
        for at, number, _, size in blob.index.on_device(0, len(device)):
            device[at : at + size] = blob.read(number) or b""
        return bytes(device)


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


async def test_a_second_snapshot_stores_only_the_blocks_that_differ(node: Node) -> None:
    first = await node.save(node.disk)
    assert node.read(first).rstrip(b"\0") == node.disk.read_bytes()
    assert first.memory_format == "kind"
    assert first.memory_bytes == 2 * MIB + 5
    used_bytes = node.store.layers.chunks.used_bytes
    same = await node.save(node.disk, quota=1)
    assert same.blobs == first.blobs
    assert same.added_bytes == 0
    with node.disk.open("r+b") as file:
        os.pwrite(file.fileno(), b"changed", MIB)
    with pytest.raises(SnapshotQuotaError):
        await node.save(node.disk, quota=1)
    second = await node.save(node.disk, quota=BLOCK_BYTES)
    added_bytes = node.store.layers.chunks.used_bytes - used_bytes
    assert BLOCK_BYTES < added_bytes == second.added_bytes < 2 * BLOCK_BYTES
    assert node.read(second).rstrip(b"\0") == node.disk.read_bytes()


async def test_blocks_count_once_for_the_quota_as_long_as_anything_keeps_them(node: Node) -> None:
    first = await node.save(node.disk)
    used = list[tuple[str, tuple[str, ...]]]()
    with node.disk.open("r+b") as file:
        os.pwrite(file.fileno(), b"changed", MIB)
    second = await node.save(node.disk)
    meter = SnapshotMeter(node.store, lambda: used)
    estimates = meter.sizes()
    assert estimates == {first.reference: first.data_bytes, second.reference: second.added_bytes}
    node.store.content.collector.is_enabled = False  # a sandbox keeps layers
    await node.store.delete(first)
    assert meter.sizes() == estimates
    await meter.measure()
    assert meter.sizes() == {second.reference: pytest.approx(second.data_bytes, rel=0.01)}
    used.append(("", second.blobs))
    await node.store.delete(second)
    await meter.measure()
    assert meter.sizes() == {"snapshot://": pytest.approx(second.data_bytes, rel=0.01)}
    used.clear()
    await meter.measure()
    assert not meter.sizes()


async def test_a_copy_gets_neither_the_blocks_nor_the_memory_of_its_snapshot(node: Node) -> None:
    saved = await node.save(node.disk)
    disk = node.copy(*saved.blobs)
    assert sum(each.stat().st_blocks * 512 for each in disk.parent.iterdir()) < 2 * BLOCK_BYTES
    ticket = ticket_of(disk)
    assert find_saved(ticket) == SAVED
    assert find_saved(disk) is None
    assert ticket.read_bytes().endswith(b"state")
    assert saved_machine.saved_blocks(ticket, SAVED, is_ticket=True) == [MIB]
    saved_machine.use_up(disk, disk.with_name("memory"))
    assert not ticket.exists()


async def test_a_snapshot_without_memory_has_none_of_its_own_or_of_its_base(node: Node) -> None:
    assert node.read(await node.save(node.disk, with_memory=False)) == FILES
    base = await node.save(node.disk)
    os.truncate(disk := node.copy(*base.blobs), 8 * MIB)
    assert node.read(await node.save(disk, base)) == FILES.ljust(8 * MIB, b"\0")


@needs.root
async def test_snapshots_and_a_rescue_have_what_qemu_has_written_to_a_copy(node: Node) -> None:
    base = await node.save(node.disk)
    os.truncate(disk := node.copy(*base.blobs), 8 * MIB)
    expected = bytearray(FILES.ljust(8 * MIB, b"\0"))
    commands = ""
    dice = random.Random(2)
    for value in range(20):
        size = dice.choice((512, 4096, 600 * 1024))
        start = dice.randrange(len(GUEST_HEADER), len(expected) - size, 512)
        pattern = value % 3 and value
        expected[start : start + size] = bytes([pattern]) * size
        kind = f"-P {pattern}" if pattern else "-z -u"
        commands += f'qemu-io disk0 "write {kind} {start - len(GUEST_HEADER)} {size}"\n'
    for kind in ("-P 7", "-z"):  # QEMU marks these blocks as zeros, and leaves their old data
        commands += f'qemu-io disk0 "write {kind} {7 * MIB - len(GUEST_HEADER)} {MIB}"\n'
    expected[7 * MIB :] = bytes(MIB)
    run_qemu(node.disk, disk, commands)
    assert node.read(await node.save(disk, base)) == expected

    blob = Path(node.store.layers.chunks.open(*base.blobs).path)
    gathered = rescue.link_base_snapshot(disk, blob)
    node.store.layers.chunks.remove(str(blob))
    rescue.add_base(disk, gathered)
    assert disk.read_bytes() == expected


def run_qemu(base: Path, disk: Path, commands: str) -> None:
    with (
        disk.open("r+b") as own,
        map_of(disk).open("r+b") as blocks,
        open(loop_device.attach(base, read_only=True), "rb") as attached,
        open(loop_device.device_path(attached.fileno()), "rb") as device,
    ):
        size_bytes = disk.stat().st_size
        files = [it.fileno() for it in (own, blocks, device)]
        prepare_map(blocks.fileno(), size_bytes)
        hardware = qemu.Hardware(
            qemu.EMULATION,
            0,
            1,
            own_disk=files[0],
            block_map=files[1],
            base=files[2],
            base_bytes=SAVED.disk_bytes,
            disk_bytes=size_bytes,
        )
        given = qemu.arguments(hardware)
        options = given[given.index("-add-fd") : given.index("-blockdev") + 2]
        command = [qemu.QEMU, "-nodefaults", "-M", "none", "-display", "none", "-monitor", "stdio"]
        done = subprocess.run(
            [*command, *options],
            input=f"{commands}quit\n".encode(),
            pass_fds=files,
            capture_output=True,
            check=False,
        )
        checked(done)


async def test_a_hostile_map_harms_only_the_snapshot_of_its_machine(node: Node) -> None:
    base = await node.save(node.disk)
    disk = node.copy(*base.blobs)
    map_of(disk).write_bytes(random.Random(3).randbytes(2 * MIB - 3))
    device = node.read(await node.save(disk, base))
    assert device[: len(GUEST_HEADER)] == GUEST_HEADER
    assert len(device) == SAVED.disk_bytes


@pytest.mark.parametrize(
    ("device_bytes", "extents"),
    [(MIB, ()), (MIB, (0, 5, 100)), (MIB, (0, MIB, BLOCK_BYTES)), (1 << 50, (0, 0, BLOCK_BYTES))],
)
def test_a_blob_that_is_no_machine_within_the_limit_is_refused(
    node: Node, device_bytes: int, extents: tuple[int, ...]
) -> None:
    chunks = node.store.layers.chunks
    chunk = FILES[:BLOCK_BYTES]
    digest = bytes.fromhex(blake3_digest(chunk))
    listed = array("Q", extents).tobytes()
    index = Index.encode(array("Q", [BLOCK_BYTES]), digest, 0, device_bytes, listed)
    chunks.add_chunk(chunks.add_index(blake3_digest(index), index), 0, chunk)
    with pytest.raises(OSError, match="is damaged"):
        node.copy(blake3_digest(index))
