"""The format of a saved machine, in a file or in the blob of a snapshot (docs/adr/0160).

    | header | the guest's disk | memory | state of the devices | running execs |

The header says where the parts are. It is untrusted input: QEMU can write it, and so can other
nodes. All functions block.

Memory has a fixed place and begins with a chunk, so two snapshots of a machine have the same chunks
wherever the guest has changed nothing. The memory is in the disk's file so that a machine that is
paused to disk moves like a stopped one.

If the node mounts the disk of a sandbox, as with gVisor, its saved machine has an empty disk. On a
node it is two files beside the real disk: `pages_of` has the memory, and `machine_of` the rest.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec

from prism_agent.data.disks.block_map import BLOCK_BYTES
from prism_agent.data.disks.disk import GUEST_HEADER, GUEST_MAGIC
from prism_agent.data.disks.disk_copy import data_ranges
from prism_agent.storage.journal import boot_id
from prism_contract.limits import GIB, MIB
from prism_daemon_base.files import sync_directory

#: QEMU writes less than 2 MiB, most of it firmware.
STATE_BYTES_MAX: Final = 32 * MIB
#: Larger than the ring buffers of all execs that can run at once.
_EXECS_BYTES_MAX: Final = 8 * GIB
#: Maximum size that a saved machine adds to its disk, apart from its memory.
OVERHEAD_BYTES_MAX: Final = MIB + STATE_BYTES_MAX + _EXECS_BYTES_MAX
#: File name of the used ticket (see `ticket_of`), next to the disk of a running copy.
SHARED: Final = "memory"


class SavedMachine(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The header of a saved machine. The field names are part of the file format."""

    #: The machine type that a node must support: `Runtime.memory_format` where it booted.
    machine: Annotated[str, msgspec.Meta(max_length=200, pattern=r"\A[ -~]*\Z")]
    #: Where the guest's disk ends. This is the size of the file without the machine.
    disk_bytes: Annotated[int, msgspec.Meta(ge=len(GUEST_HEADER))]
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, multiple_of=MIB)] = 0
    state_bytes: Annotated[int, msgspec.Meta(ge=0, le=STATE_BYTES_MAX)] = 0
    execs_bytes: Annotated[int, msgspec.Meta(ge=0, le=_EXECS_BYTES_MAX)] = 0
    processors: Annotated[int, msgspec.Meta(ge=1, le=255)] = 1
    has_network: bool = False
    #: Digest of the guest's mounts.
    mounts: Annotated[str, msgspec.Meta(max_length=64)] = ""
    #: Whether the machine was already resumed, or is not completely saved. If so, it must not
    #: start.
    is_used: bool = False

    @property
    def memory_offset(self) -> int:
        """The offset of the memory. It is chunk-aligned, so equal memory gives equal chunks."""
        return -(-self.disk_bytes // MIB) * MIB

    @property
    def state_offset(self) -> int:
        """Where the state of the devices begins."""
        return self.memory_offset + self.memory_bytes

    @property
    def execs_offset(self) -> int:
        """Where the execs begin."""
        return self.state_offset + self.state_bytes

    @property
    def end(self) -> int:
        """Where the execs end."""
        return self.execs_offset + self.execs_bytes


def read_header(file: int) -> SavedMachine | None:
    """Return the header of an open disk, even if it is marked as used; None if it is invalid."""
    return decode_header(os.pread(file, len(GUEST_HEADER), 0), os.fstat(file).st_size)


def decode_header(header: bytes, size_bytes: int) -> SavedMachine | None:
    """Decode the header of a file of `size_bytes`; None if the header is invalid."""
    if not header.startswith(GUEST_MAGIC):
        return None
    try:
        saved = msgspec.json.decode(header[len(GUEST_MAGIC) :].rstrip(b"\0"), type=SavedMachine)
    except (ValueError, RecursionError):
        return None
    return saved if (saved.disk_bytes if saved.is_used else saved.end) <= size_bytes else None


def encode_header(saved: SavedMachine | None) -> bytes:
    """Return the header of a disk. The text fits into one sector, so writes are atomic."""
    text = msgspec.json.encode(saved) if saved else b""
    return (GUEST_MAGIC + text).ljust(len(GUEST_HEADER), b"\0")


def write_header(file: int, saved: SavedMachine | None) -> None:
    """Write the header of an open disk."""
    os.pwrite(file, encode_header(saved), 0)


def machine_of(disk: Path) -> Path:
    """Return the path of the saved machine beside a disk that the node mounts."""
    return disk.with_suffix(".machine")


def pages_of(disk: Path) -> Path:
    """Return the path of the memory that belongs to `machine_of`, or to a ticket of such a disk."""
    return disk.with_suffix(".pages")


def find_saved(disk: Path) -> SavedMachine | None:
    """Return the machine that a start with this disk would resume, or None if it would boot."""
    for path in (machine_of(disk), disk):
        with (
            contextlib.suppress(FileNotFoundError, IsADirectoryError),
            path.open("rb", buffering=0) as file,
        ):
            saved = read_header(file.fileno())
            return None if saved is None or saved.is_used else saved
    return None


def mark_used(file: int, saved: SavedMachine) -> None:
    """Durably mark the machine in an open disk as used, so that it never starts again."""
    write_header(file, msgspec.structs.replace(saved, is_used=True))
    os.fdatasync(file)


def forget_memory(disk: Path) -> None:
    """Remove the saved machine from a disk that is not in use. The guest's files stay."""
    if machine_of(disk).exists():
        machine_of(disk).unlink()
        sync_directory(disk.parent)
    pages_of(disk).unlink(missing_ok=True)
    if not disk.is_file():
        return
    with disk.open("r+b", buffering=0) as file:
        if (saved := read_header(file.fileno())) is None:
            return
        if not saved.is_used:
            mark_used(file.fileno(), saved)
        file.truncate(saved.disk_bytes)
        os.fsync(file.fileno())
        write_header(file.fileno(), None)


def blocks_with_data(file: int, start: int, end: int) -> Iterator[int]:
    """Yield the position of each block in a part of an open file that is not only a hole."""
    for begin, stop in data_ranges(file, start, end):
        blocks = range(max(start, begin - begin % BLOCK_BYTES), stop, BLOCK_BYTES)
        yield from blocks
        start = blocks[-1] + BLOCK_BYTES if blocks else start


# ── copies of a snapshot ──


def ticket_of(disk: Path) -> Path:
    """Return the path of the ticket: the file from which a copy of a snapshot resumes, once.

    A ticket has the format of a saved machine, but no disk. All copies map their memory from the
    snapshot, so the ticket has only one byte per memory block: 1 if the snapshot has data there. A
    ticket is valid only until the node reboots, because a crash could bring back a used ticket.
    """
    return disk.with_name(f"saved-{boot_id()}")


def write_ticket(file: int, saved: SavedMachine, with_data: Iterable[int]) -> None:
    """Begin a ticket, with the positions in the memory at which the snapshot has data."""
    os.ftruncate(file, saved.end)
    blocks = bytearray()
    for position in with_data:
        blocks += bytes(max(0, position // BLOCK_BYTES + 1 - len(blocks)))
        blocks[-1] = 1
    os.pwrite(file, blocks, saved.memory_offset)
    write_header(file, saved)


def saved_blocks(path: Path, saved: SavedMachine, *, is_ticket: bool) -> list[int]:
    """Return the positions in the saved memory with data, according to a disk or a ticket."""
    with path.open("rb", buffering=0) as file:
        if is_ticket:
            blocks = os.pread(file.fileno(), saved.memory_bytes // BLOCK_BYTES, saved.memory_offset)
            return [number * BLOCK_BYTES for number, is_data in enumerate(blocks) if is_data]
        positions = blocks_with_data(file.fileno(), saved.memory_offset, saved.state_offset)
        return [each - saved.memory_offset for each in positions]


def remove_old_tickets(disk: Path) -> bool:
    """Remove the tickets of earlier boots. Return False if there are none."""
    tickets = set(disk.parent.glob("saved-*")) - {ticket_of(disk)}
    for ticket in tickets:
        ticket.unlink()
    return bool(tickets)


def use_up(disk: Path, kept: Path) -> None:
    """Make sure that a saved machine starts only once. A ticket moves to `kept`."""
    if ticket_of(disk).exists():
        ticket_of(disk).rename(kept)
        return
    with disk.open("r+b", buffering=0) as file:
        if (saved := read_header(file.fileno())) is not None:
            mark_used(file.fileno(), saved)
