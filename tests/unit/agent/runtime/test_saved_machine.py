"""The file of a saved machine, without a machine."""

import json
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from prism_agent.data.disks import saved_machine
from prism_agent.data.disks.disk import GUEST_HEADER, GUEST_MAGIC, is_guest_disk
from prism_agent.data.disks.saved_machine import (
    SavedMachine,
    find_saved,
    forget_memory,
    use_up,
)
from prism_agent.guest.supervisor import wire
from prism_agent.guest.supervisor.protocol import RING_BYTES_MIN, RING_HEADER_BYTES
from prism_agent.runtime.saved_execs import hold_execs, read_execs, write_execs
from prism_contract.limits import MIB

SAVED = SavedMachine(machine="kind", disk_bytes=MIB + 8192, memory_bytes=MIB, state_bytes=5)
FILES = (GUEST_HEADER + b"files").ljust(SAVED.disk_bytes, b"\0")


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    path = tmp_path / "disk"
    path.write_bytes(FILES)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"secret in memory", SAVED.memory_offset)
        os.pwrite(file.fileno(), b"state", SAVED.state_offset)
        saved_machine.write_header(file.fileno(), SAVED)
    return path


def test_a_saved_machine_starts_once_and_its_files_stay(disk: Path) -> None:
    assert find_saved(disk) == SAVED
    assert is_guest_disk(disk)
    use_up(disk, disk.with_name("memory"))
    assert find_saved(disk) is None
    assert is_guest_disk(disk)
    assert b"secret in memory" in disk.read_bytes()  # the machine still reads it
    forget_memory(disk)
    assert disk.read_bytes() == FILES


@pytest.mark.parametrize(
    "change",
    [{"disk_bytes": 0}, {"disk_bytes": 1 << 70}, {"memory_bytes": -MIB}, {"state_bytes": 6},
     {"machine": "line\n"}, {"processors": 0}, {"is_used": True, "disk_bytes": 1 << 40}],
)  # fmt: skip
def test_a_hostile_header_means_no_machine(disk: Path, change: dict[str, object]) -> None:
    fields = {"machine": "kind", "disk_bytes": SAVED.disk_bytes, "memory_bytes": MIB, **change}
    with disk.open("r+b") as file:
        file.write((GUEST_MAGIC + json.dumps(fields).encode()).ljust(len(GUEST_HEADER), b"\0"))
    size = disk.stat().st_size
    forget_memory(disk)
    assert find_saved(disk) is None
    assert disk.stat().st_size == size


def test_the_longest_header_fits_into_a_sector(disk: Path) -> None:
    large = 1 << 44
    longest = replace(SAVED, machine="m" * 200, mounts="d" * 64, disk_bytes=large, processors=255)
    longest = replace(
        longest, memory_bytes=large, execs_bytes=large, has_network=True, is_used=True
    )
    with disk.open("r+b") as file:
        saved_machine.write_header(file.fileno(), longest)
    assert len(disk.read_bytes()[: len(GUEST_HEADER)].rstrip(b"\0")) <= 512


def ring_header(**fields: int) -> bytes:
    empty = wire.RingHeaderFields(*wire.RING_HEADER.unpack(bytes(wire.RING_HEADER.size)))
    usual = {"magic": wire.MAGIC, "state": 1, "capacity": RING_BYTES_MIN}
    return wire.RING_HEADER.pack(*empty._replace(**usual | fields))


def entry(number: int, **fields: int) -> bytes:
    return number.to_bytes(24, "little") + ring_header(**fields)


def test_saved_execs_have_the_output_that_was_not_overwritten_meanwhile(tmp_path: Path) -> None:
    old = tmp_path / "old"
    new = tmp_path / "new"
    old.mkdir()
    (old / "0.records").write_bytes(b"7 {old}\n7 {record}\n9 {other}\n7 {half")
    held = hold_execs(old, entry(7, head=6) + entry(8, head=9))
    (old / "0.records").write_bytes(b"7 {it has ended since}")
    (old / "7.ring").write_bytes(ring_header(head=99, tail=2).ljust(RING_HEADER_BYTES) + b"output!")
    with (tmp_path / "file").open("w+b") as file:
        size = write_execs(old, held, file.fileno(), 100)
        found = [each for each, _ in read_execs(new, file.fileno(), 100, size)]
        with pytest.raises(OSError, match="damaged"):
            list(read_execs(tmp_path / "cut", file.fileno(), 100, size - 1))
    assert found == [entry(7, head=6, tail=2), entry(8, head=9, tail=9)]
    assert (new / "0.records").read_bytes() == b"\n7 {record}\n"
    assert (new / "7.ring").read_bytes()[RING_HEADER_BYTES:].rstrip(b"\0") == b"output"


@pytest.mark.parametrize("hostile", [entry(0), entry(1 << 63), entry(1, capacity=1 << 40)])
def test_hostile_saved_execs_create_no_file(tmp_path: Path, hostile: bytes) -> None:
    (tmp_path / "file").write_bytes(content := hostile + bytes(8))
    with (tmp_path / "file").open("rb") as file, pytest.raises(OSError, match="damaged"):
        list(read_execs(tmp_path / "execs", file.fileno(), 0, len(content)))
    assert os.listdir(tmp_path / "execs") == []
