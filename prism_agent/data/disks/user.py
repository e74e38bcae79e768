"""The interfaces that each runtime implements so that a running sandbox can be saved."""

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Protocol

from prism_agent.data.disks.saved_machine import SavedMachine


class DiskUser(Protocol):
    """The operations on a guest that are needed to save its disk."""

    @property
    def memory(self) -> "GuestMemory | None":
        """The interface for saving the guest's memory; None if the runtime lacks `MEMORY`."""

    def reflink_disk(self, target: Path) -> bool:
        """Reflink the guest's disk to a new file; False if the node cannot do that. Blocking."""

    def freeze_disk(self) -> AbstractContextManager[None]:
        """Keep the guest's disk consistent and unchanged during the `with` block. Blocking."""

    def read_own_disk(
        self, parts: Generator[bytes, None, None], is_stopped: Callable[[], bool]
    ) -> Generator[bytes, None, None]:
        """Yield what `parts` reads of a disk that the node never mounts. Blocking.

        The `system` calls of `parts` run in the guest, which must not be frozen. Relative paths
        start at the root of the disk, and nothing writes to the disk meanwhile. Only guests with a
        VM disk implement this method; see `is_guest_disk`.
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
    """Saves a guest and its running processes in a disk file (`disks/saved_machine.py`).

    The caller holds the sandbox's disk lock. The guest may be frozen. The methods block, and call
    `on_part` repeatedly: if it raises, the method ends. After an error the guest is unchanged.
    """

    @property
    def obstacle(self) -> str | None:
        """Why this guest cannot be saved, such as "it has volumes"; None means that it can."""

    @property
    def is_resumed(self) -> bool:
        """Whether `Runtime.start` resumed this guest from a saved one, with its execs running."""

    def save_copy(self, copy: MachineCopy, on_part: Callable[[], None]) -> SavedMachine:
        """Copy the disk and the memory consistently, and return the header. Raises OSError."""

    def save_and_end(self, on_part: Callable[[], None]) -> None:
        """Append the memory to the guest's disk, sync the disk, and end the guest. Raises OSError.

        No program gets a signal. Call `Runtime.kill` afterwards, as whenever a guest has ended.
        """
