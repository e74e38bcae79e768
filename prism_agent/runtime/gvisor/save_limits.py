"""The memory limits of a gVisor sandbox during and after a save.

The kernel of a sandbox encodes its state on its own heap, and frees that memory only minutes later.
That state can be large: release 20240729 keeps about 90 kB for each process that has ended.
"""

import re
from pathlib import Path
from typing import Final

from prism_contract.limits import KIB, MIB
from prism_contract.numerals import parse_integer

#: Memory for runsc's commands, and for the state of the sandbox's kernel.
_SAVE_BYTES: Final = 512 * MIB
#: A save adds up to this multiple of the heap. In release 20240729, 77 MiB grow to 373 MiB.
_GROWTH: Final = 5
#: The programs' memory is a file in memory, so the anonymous memory of the kernel is its heap.
#: A part of it can be in swap.
_HEAP: Final = re.compile(rb"^(?:RssAnon|VmSwap):\s*([0-9]+) kB$", re.MULTILINE)


def read_heap(pid: int) -> int:
    """Return the size of the heap of a sandbox's kernel; 0 if it has ended."""
    try:
        sizes = _HEAP.findall(Path(f"/proc/{pid}/status").read_bytes())
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return sum(map(parse_integer, sizes)) * KIB


def during_save(limit_bytes: int) -> int:
    """Return the limit during a save, when each page is also in the cache of its file."""
    return 2 * limit_bytes + _SAVE_BYTES


def fits(limit_bytes: int, used_bytes: int, heap_bytes: int) -> bool:
    """Return whether a sandbox stays within both limits. Beyond either, it would be killed."""
    fits_during = used_bytes + _GROWTH * heap_bytes <= during_save(limit_bytes)
    return fits_during and used_bytes <= after_save(limit_bytes, used_bytes, heap_bytes)


def after_save(limit_bytes: int, used_bytes: int, heap_bytes: int) -> int:
    """Return the limit after a save. If memory is short, the heap does not count against it."""
    if used_bytes + heap_bytes <= limit_bytes:
        return limit_bytes
    return min(limit_bytes + heap_bytes, during_save(limit_bytes))
