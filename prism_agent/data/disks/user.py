"""The interfaces that each runtime implements so that a running sandbox can be saved."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

from prism_agent.data.disks.saved_machine import SavedMachine


class DiskUser(Protocol):
    """The operations on a guest that are needed to save its disk."""

    @property
    def memory(self) -> "GuestMemory | None":
        """The interface for saving the guest's memory; None if the runtime lacks `MEMORY`."""

    def freeze_disk(self) -> AbstractContextManager[None]:
        """Keep the guest's disk consistent and unchanged during the `with` block. Blocking."""

    def may_map_files(self) -> bool:
        """Return False only if no process can have a file of the guest's disk mapped. Blocking."""

    def open_changes(self) -> int:
        """Return a descriptor from which `DiskReader` reads what the guest has changed. Blocking.

        If the node has mounted the guest's disk, this is its top directory. If only the guest may
        mount the disk, this is a stream for system calls in the guest (`snapshots/guest_disk.py`).

        Raises:
            OSError, PrismError: The guest has ended, or cannot answer because it is frozen.
        """


class MachineCopy(Protocol):
    """Receives a guest in the layout of `disks/saved_machine.py`. Methods block."""

    def add_disk(self, size_bytes: int, release: Callable[[], None]) -> None:
        """Add the sandbox's disk; call this first. The disk must not change until `release`."""

    def keep(self, start: int, end: int) -> None:
        """Reuse a range of the snapshot from which the machine started."""

    def put(self, position: int, data: bytes) -> None:
        """Add or replace a block."""

    def add_file(self, file: int, start: int, end: int, offset: int = 0) -> None:
        """Add a part of an open file, which itself begins at `offset` in the machine."""


class GuestMemory(Protocol):
    """Saves a guest with its running processes (`disks/saved_machine.py`).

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
        """Save the memory with the guest's disk, sync both, and end the guest. Raises OSError.

        No program gets a signal. Call `Runtime.kill` afterwards, as whenever a guest has ended.
        """
