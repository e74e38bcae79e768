"""A saved machine lies in the file of its disk, and so travels with it (docs/adr/0164).

    | header | the guest's disk | memory | state of the devices | running execs |

The header says where the parts are. It is hostile input: QEMU can write it, and so can other nodes.
All functions block.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Final

import msgspec

from prism_agent.data.disks.disk import GUEST_HEADER, GUEST_MAGIC
from prism_agent.data.disks.disk_copy import check_space, copy_disk, copy_range, range_data_bytes
from prism_agent.storage.journal import boot_id
from prism_contract.limits import GIB, MIB

#: QEMU writes less than 2 MiB, most of it firmware.
STATE_BYTES_MAX: Final = 32 * MIB
#: More than the rings of all execs that can run at once.
_EXECS_BYTES_MAX: Final = 8 * GIB
#: What a saved machine adds to its disk, apart from its memory, at most.
BESIDE_MEMORY_BYTES_MAX: Final = MIB + STATE_BYTES_MAX + _EXECS_BYTES_MAX
#: Beside the disk of a copy that runs: the link to the snapshot whose memory it shares.
SHARED: Final = "memory"


class SavedMachine(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the header says. The field names are part of the file format."""

    #: What it needs of a node: `Runtime.machine` of the node on which it has booted.
    machine: Annotated[str, msgspec.Meta(max_length=200, pattern=r"\A[ -~]*\Z")]
    #: Where the guest's disk ends. This is the size of the file without the machine.
    disk_bytes: Annotated[int, msgspec.Meta(ge=len(GUEST_HEADER))]
    memory_bytes: Annotated[int, msgspec.Meta(ge=0, multiple_of=MIB)] = 0
    state_bytes: Annotated[int, msgspec.Meta(ge=0, le=STATE_BYTES_MAX)] = 0
    execs_bytes: Annotated[int, msgspec.Meta(ge=0, le=_EXECS_BYTES_MAX)] = 0
    processors: Annotated[int, msgspec.Meta(ge=1, le=255)] = 1
    has_network: bool = False
    #: Digest of what its guest has mounted.
    mounts: Annotated[str, msgspec.Meta(max_length=64)] = ""
    #: It has gone on, or is not complete yet. So it must not be started.
    is_used: bool = False

    @property
    def memory_offset(self) -> int:
        """Where the memory begins: with a chunk, so that equal memory gives equal chunks."""
        return -(-self.disk_bytes // MIB) * MIB

    @property
    def state_offset(self) -> int:
        """Where the state of the devices begins."""
        return self.memory_offset + self.memory_bytes

    @property
    def execs_offset(self) -> int:
        """Where the execs begin."""
        return self.state_offset + self.state_bytes


def read_header(file: int) -> SavedMachine | None:
    """Return what the header of an open disk says, also if that is used; None: nothing valid."""
    header = os.pread(file, len(GUEST_HEADER), 0)
    if not header.startswith(GUEST_MAGIC):
        return None
    try:
        saved = msgspec.json.decode(header[len(GUEST_MAGIC) :].rstrip(b"\0"), type=SavedMachine)
    except (ValueError, RecursionError):
        return None
    end = saved.disk_bytes if saved.is_used else saved.execs_offset + saved.execs_bytes
    return saved if end <= os.fstat(file).st_size else None


def write_header(file: int, saved: SavedMachine | None) -> None:
    """Write the header of an open disk. Its text fits into a sector, so no crash tears it."""
    text = msgspec.json.encode(saved) if saved else b""
    os.pwrite(file, (GUEST_MAGIC + text).ljust(len(GUEST_HEADER), b"\0"), 0)


def find_saved(disk: Path) -> SavedMachine | None:
    """Return the machine that a start with a disk would resume; None: the start is a boot."""
    try:
        with disk.open("rb", buffering=0) as file:
            saved = read_header(file.fileno())
    except (FileNotFoundError, IsADirectoryError):
        return None
    return None if saved is None or saved.is_used else saved


def mark_used(file: int, saved: SavedMachine) -> None:
    """Note for good that the machine in an open disk must not be started."""
    write_header(file, msgspec.structs.replace(saved, is_used=True))
    os.fdatasync(file)


def forget_memory(disk: Path) -> None:
    """Remove the saved machine from a disk that nothing runs on. All its files stay."""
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


def copy_files(source: int, target: int, disk_bytes: int, on_part: Callable[[], None]) -> None:
    """Copy the guest's disk to a new file, without a saved machine. The file does not shrink."""
    start = len(GUEST_HEADER)
    check_space(target, range_data_bytes(source, 0, disk_bytes))
    os.ftruncate(target, max(disk_bytes, os.fstat(target).st_size))
    copy_range(source, start, target, start, disk_bytes - start, on_part)
    write_header(target, None)


def copy_without_memory(source: Path, target: Path, on_part: Callable[[], None]) -> None:
    """Do what `copy_disk` does, but leave out a saved machine, also a used one."""
    if source.is_file():
        with source.open("rb", buffering=0) as old:
            if (saved := read_header(old.fileno())) is not None:
                with target.open("xb", buffering=0) as new:
                    os.fchmod(new.fileno(), 0o600)
                    return copy_files(old.fileno(), new.fileno(), saved.disk_bytes, on_part)
    return copy_disk(source, target, on_part)


# ── copies of a snapshot ──


def link_of(disk: Path) -> Path:
    """Return where a new copy of a snapshot's disk has a link to the snapshot, for its machine.

    All copies map the memory from this one file, so they share the node's cache of it. The link
    counts only until the node boots again: after a crash, a link that was used up could be back.
    """
    return disk.with_name(f"saved-{boot_id()}")


def find_shared(disk: Path) -> os.stat_result | None:
    """Return the file of a snapshot that the sandbox with a disk keeps on the node, if any."""
    for link in (link_of(disk), disk.with_name(SHARED)):  # in the order of `use_up`
        with contextlib.suppress(OSError):
            return link.stat()
    return None


def remove_old_links(disk: Path) -> bool:
    """Remove the links of earlier boots, which keep whole snapshots. Return False: it has none."""
    links = set(disk.parent.glob("saved-*")) - {link_of(disk)}
    for link in links:
        link.unlink()
    return bool(links)


def use_up(disk: Path, kept: Path) -> None:
    """Make sure that a saved machine starts only once. A link to a snapshot moves to `kept`."""
    if link_of(disk).exists():
        link_of(disk).rename(kept)
        return
    with disk.open("r+b", buffering=0) as file:
        if (saved := read_header(file.fileno())) is not None:
            mark_used(file.fileno(), saved)
