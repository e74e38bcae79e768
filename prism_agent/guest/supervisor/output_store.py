"""Decides where the ring files of a sandbox are stored, and how large they may be.

Usually they are on the node's disk. Only the supervisor writes to them, and it is trusted to
respect their size. In gVisor the supervisor runs on the sandbox's own kernel, and code that takes
this kernel over can write to every file that it has open. Then the rings are in a tmpfs of limited
size, which counts as memory of the sandbox, so that such code cannot fill the node's disk.
"""

import contextlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor import exec_records
from prism_agent.guest.supervisor.output_move import move_rings
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RING_BYTES_MIN, RING_HEADER_BYTES
from prism_agent.linux.mounts import unmount
from prism_contract.errors import QueueFullError
from prism_contract.limits import MIB
from prism_contract.reasons import BY_SANDBOX

#: Mount point of the tmpfs in the directory of the execs, if the rings are in memory.
MEMORY: Final = "memory"
#: Enough for the largest rings of all execs that can run at once, and one more.
_MEMORY_BYTES_MAX: Final = 4096 * MIB
#: The next exec gets a ring of 1/16 of the free space: early execs get large rings, and there is
#: always space for more.
_RING_SHARE: Final = 16
#: Name of an empty ring, created in advance for the first exec of a sandbox.
_PREPARED: Final = "prepared"


def prepare(execs: Path) -> None:
    """Create the directory for a sandbox's execs, and the files of the first exec.

    On some file systems, creating the first file in a directory takes a millisecond. During the
    start of the sandbox, no caller waits for that.
    """
    execs.mkdir(mode=0o700, exist_ok=True)
    # The files exist if the sandbox was started before and ran no exec.
    with contextlib.suppress(FileExistsError):
        Ring.create(execs / _PREPARED).close()
        Path(exec_records.path_of(execs, 1)).touch(mode=0o600)


def memory_bytes(requested: sandbox_pb2.Limits) -> int:
    """Return the size of the tmpfs for a sandbox with these limits."""
    return min(requested.memory_bytes // 4, _MEMORY_BYTES_MAX)


class RingStore:
    """The ring files of one sandbox.

    Args:
        execs: The directory for the sandbox's execs.
    """

    def __init__(self, execs: Path) -> None:
        #: Directory with the records of the execs; always on the disk.
        self.records = execs
        self._memory = execs / MEMORY
        #: Directory for new rings and for the stdin FIFOs.
        self.directory = execs
        self.detect_location()

    def detect_location(self) -> None:
        """Find out where new rings go. Call this after each start, which may have changed it.

        Existing rings stay where they are.
        """
        #: Whether new rings are in memory. The space is then limited, so an old ring must be
        #: deleted before a new one is created.
        self.in_memory = self._memory.is_dir()
        self.directory = self._memory if self.in_memory else self.records
        #: False once `take_prepared` has been called; each start prepares a ring again.
        self._may_have_prepared = True

    def ring(self, number: int) -> str:
        """Return the path of an exec's ring. A ring that was moved to the disk stays there."""
        on_disk = f"{self.records}/{number}.ring"
        if not self.in_memory or os.path.exists(on_disk):
            return on_disk
        return f"{self._memory}/{number}.ring"

    def take_prepared(self) -> Path | None:
        """Return the path of the prepared ring, or None if it was used already."""
        if not self._may_have_prepared or self.in_memory:
            return None
        self._may_have_prepared = False
        path = self.records / _PREPARED
        return path if path.exists() else None

    def move_output_to_disk(self) -> None:
        """Move the rings that fit the sandbox's limit to the disk, and free the memory.

        No process of the sandbox may be running.

        Raises:
            OSError: The memory could not be freed.
        """
        move_rings(self._memory, self.records)
        unmount(self._memory)
        self._memory.rmdir()
        self.detect_location()

    def _total_bytes(self) -> int | None:
        """Return the size of the tmpfs, or None if the rings are on the disk."""
        if not self.in_memory:
            return None
        status = os.statvfs(self._memory)
        return status.f_blocks * status.f_frsize

    def kept_bytes_max(self) -> int:
        """Return how much output the ended execs may keep together."""
        total = self._total_bytes()
        limit = limits.EXECS_BYTES_MAX
        return limit if total is None else min(limit, total // 4)

    def ring_bytes(self, written: Iterable[int]) -> int:
        """Return the size of the ring for the next exec.

        In memory, the sizes are chosen so that all rings fit at their full size, together with the
        output of ended execs and some specs. So no exec ever waits for space that another one uses.

        Args:
            written: Sizes of the existing rings that may still grow.

        Raises:
            QueueFullError: There is no space for another ring.
        """
        total = self._total_bytes()
        if total is None:
            share = (limits.RINGS_BYTES - sum(written)) // _RING_SHARE // MIB * MIB
            return min(max(share, limits.RING_ON_DISK_BYTES_MIN), limits.RING_BYTES)
        free_bytes = (
            total - total // 4 - total // 8 - sum(each + RING_HEADER_BYTES for each in written)
        )
        if free_bytes < RING_BYTES_MIN + RING_HEADER_BYTES:
            raise QueueFullError(
                f"no memory is left for the output of another exec: running execs and their "
                f"background processes use all {total >> 20} MiB. Wait until one ends, or create "
                "the sandbox with a higher limits.memory_bytes",
                retry_after_s=1.0,
                metadata=BY_SANDBOX,
            )
        share = free_bytes // _RING_SHARE // RING_HEADER_BYTES * RING_HEADER_BYTES
        return min(max(share, RING_BYTES_MIN), limits.RING_BYTES)
