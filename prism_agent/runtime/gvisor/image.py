"""A checkpoint of gVisor in the format of `disks/saved_machine.py`. All functions block.

The memory of the saved machine has the files of `runsc checkpoint`, and the supervisor:

    | pages.img | pages_meta.img | checkpoint.img | supervisor |

`pages.img` comes first, so that it is never copied. The supervisor is included because the sandbox
has mapped that program, and the node that resumes it may have another release of Prism. The state
of the saved machine is a `Layout`. All of this is untrusted, and only the sandbox's own kernel
parses the files.
"""

import errno
import os
from pathlib import Path
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from prism_agent.data.disks.disk_copy import copy_range
from prism_agent.data.disks.saved_machine import SavedMachine
from prism_contract.limits import MIB

#: Increase this when sandboxes that the last release has saved can no longer be resumed: after a
#: change of this layout, of the bundle's mounts, or of `guest/supervisor/src/hold.h`.
FORMAT: Final = 1
PAGES: Final = "pages.img"
#: The name of a saved machine in the sandbox's directory while runsc loads it.
USED: Final = "resuming"
#: The name of the supervisor in a bundle.
SUPERVISOR: Final = "supervisor"
_SMALL_FILES: Final = ("pages_meta.img", "checkpoint.img")
#: The files that `runsc checkpoint` writes.
FILES: Final = (PAGES, *_SMALL_FILES)
_Size: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Layout(msgspec.Struct, frozen=True):
    """Describes the memory of a saved sandbox. The field names are part of the file format."""

    #: The sizes of the four parts.
    sizes: tuple[_Size, _Size, _Size, _Size]
    #: The process limit with which the sandbox's kernel has started.
    processes_max: Annotated[int, msgspec.Meta(ge=1)]
    #: How long the sandbox was frozen before the save. Timeouts of execs do not count that.
    paused_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)]


def pack(
    checkpoint: Path,
    bundle: Path,
    machine: SavedMachine,
    file: int,
    processes_max: int,
    paused_s: float,
) -> SavedMachine:
    """Append the small files to the pages of a checkpoint, and write the `Layout` to `file`."""
    parts = [*(checkpoint / name for name in _SMALL_FILES), bundle / SUPERVISOR]
    with (checkpoint / PAGES).open("r+b", buffering=0) as pages:
        sizes = [os.fstat(pages.fileno()).st_size]
        for path in parts:
            with path.open("rb", buffering=0) as part:
                size = os.fstat(part.fileno()).st_size
                copy_range(part.fileno(), 0, pages.fileno(), sum(sizes), size)
            sizes.append(size)
        memory_bytes = -(-sum(sizes) // MIB) * MIB
        pages.truncate(memory_bytes)
    layout = Layout((sizes[0], sizes[1], sizes[2], sizes[3]), processes_max, paused_s)
    state = msgspec.json.encode(layout)
    machine = replace(machine, memory_bytes=memory_bytes, state_bytes=len(state))
    if os.pwrite(file, state, machine.state_offset) != len(state):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return machine


def read_layout(source: Path, saved: SavedMachine) -> Layout:
    """Return the layout in the file of a saved machine. Raises OSError."""
    with source.open("rb", buffering=0) as file:
        state = os.pread(file.fileno(), saved.state_bytes, saved.state_offset)
    try:
        layout = msgspec.json.decode(state, type=Layout)
    except (ValueError, RecursionError):
        layout = None
    if layout is None or sum(layout.sizes) > saved.memory_bytes:
        raise OSError(errno.EBADMSG, "its saved memory is damaged")
    return layout


def unpack(pages: Path, layout: Layout, bundle: Path) -> None:
    """Put the files for `runsc restore`, and the supervisor, into a bundle."""
    os.link(pages, bundle / PAGES)
    offset = layout.sizes[0]
    with pages.open("rb", buffering=0) as memory:
        for name, size in zip((*_SMALL_FILES, SUPERVISOR), layout.sizes[1:], strict=True):
            with (bundle / name).open("xb", buffering=0) as part:
                os.fchmod(part.fileno(), 0o755 if name == SUPERVISOR else 0o600)
                part.truncate(size)
                copy_range(memory.fileno(), offset, part.fileno(), 0, size)
            offset += size
