"""The interfaces that each runtime implements so that a running sandbox can be saved."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from prism_agent.data.disks.saved_machine import SavedMachine


class DiskUser(Protocol):
    """A guest, as the code that saves its disk sees it."""

    @property
    def memory(self) -> "GuestMemory | None":
        """The interface for saving the guest's memory; None if the runtime lacks `MEMORY`."""

    def share_disk(self, target: Path) -> bool:
        """Copy its disk in an instant, to a new file; False if the node cannot. Blocking."""

    def freeze_disk(self) -> AbstractContextManager[None]:
        """Keep its disk complete and unchanged during the block. Blocking."""

    def read_own_disk(
        self, parts: Generator[bytes, None, None], is_stopped: Callable[[], bool]
    ) -> Generator[bytes, None, None]:
        """Yield what `parts` reads of a disk that the node never mounts. Blocking.

        Its calls of `system` run in the guest, which must not be frozen. Relative paths begin at
        the top of the disk, and nothing writes to it meanwhile. Only a guest with such a disk has
        this; see `is_guest_disk`.
        """


class MachineCopy(Protocol):
    """Receives a VM block by block, in the layout of `disks/saved_machine.py`. Methods block."""

    def add_disk(self, size_bytes: int, release: Callable[[], None]) -> None:
        """Add the sandbox's disk; call this first. The disk must not change until `release`."""

    def keep(self, start: int, end: int) -> None:
        """Reuse a range of the snapshot from which the machine started."""

    def put(self, position: int, data: bytes) -> None:
        """Add or replace a block."""

    def add_file(self, file: int, start: int, end: int) -> None:
        """Add a part of an open file."""


class GuestMemory(Protocol):
    """Saves a guest with all that runs in it, in the file of a disk (`disks/saved_machine.py`).

    The caller holds the sandbox's disk lock. The guest may be frozen. The methods block, and call
    `on_part` repeatedly: an error in it ends them. After an error the guest is as before.
    """

    @property
    def obstacle(self) -> str:
        """Why this guest cannot be saved, such as "it has volumes"; empty: it can."""

    @property
    def is_resumed(self) -> bool:
        """Whether `Runtime.start` resumed this guest from a saved one, with its execs running."""

    def save_copy(self, copy: MachineCopy, on_part: Callable[[], None]) -> SavedMachine:
        """Copy the disk and the memory consistently, and return the header. Raises OSError."""

    def save_and_end(self, on_part: Callable[[], None]) -> None:
        """Add its memory to its own disk, sync that, and end it. Raises OSError.

        No program gets a signal. Call `Runtime.kill` afterwards, as after each end.
        """
