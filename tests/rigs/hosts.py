"""Hosts for the daemons of a `Cluster`, each with its own network namespace, disk and clock."""

import contextlib
import os
from pathlib import Path
from typing import Final, Self

import psutil

from tests.rigs.fault_injector import FaultInjector, build
from tests.rigs.network import Machine, create_bridge, run

#: Daemons start much faster if no other programs use the machine.
START_TIMEOUT_S: Final = 90.0
#: The size of a control node's disk. A run writes much less.
_CONTROL_DISK_BYTES: Final = 256 * 2**20


class Host(Machine):
    """A machine whose network, disk and clock can fail.

    Attributes:
        disk: Where its disk is mounted, if it has one.
        injector: Slows the disk and shifts the clock of programs that have its environment.
    """

    def __init__(self, number: int, directory: Path, library: Path) -> None:
        super().__init__(number)
        self.disk = directory / f"host{number}"
        self.injector = FaultInjector(library, self.disk.with_suffix(".faults"))
        self._ballast = self.disk / "ballast"

    def remove(self) -> None:
        """Remove the disk and the namespace."""
        self.remove_disk()
        super().remove()

    def processes(self) -> list[int]:
        """Return the pids of its daemons and their helpers. Sandboxes have other namespaces."""
        wanted = os.stat(self.network).st_ino
        found = []
        for pid in psutil.pids():
            with contextlib.suppress(OSError):
                if os.stat(f"/proc/{pid}/ns/net").st_ino == wanted:
                    found.append(pid)
        return found

    def add_memory_disk(self, size_bytes: int) -> None:
        """Mount an empty tmpfs."""
        self.disk.mkdir()
        options = f"size={size_bytes},mode=700"
        run("mount", "-t", "tmpfs", "-o", options, "prism-host", str(self.disk))

    def add_disk(self, size: str, *options: str) -> None:
        """Mount an empty ext4 in a sparse file of a size such as "32G", with further options."""
        image = self.disk.with_suffix(".img")
        self.disk.mkdir()
        run("mkfs.ext4", "-qm0", "-Jsize=256", "-Elazy_journal_init", str(image), size)
        run("mount", "-o", ",".join(("loop,noinit_itable", *options)), str(image), str(self.disk))
        image.unlink()  # so its space is freed however the run ends

    def remove_disk(self) -> None:
        """Destroy the disk with its data, if there is one."""
        if self.disk.is_mount():
            run("umount", "--lazy", str(self.disk))
            self.disk.rmdir()

    def fill_disk(self, left_bytes: int) -> None:
        """Fill the disk until only `left_bytes` are free."""
        block = bytes(64 * 1024)
        with self._ballast.open("ab", buffering=0) as file:
            # A daemon writes too, so the disk may be full earlier.
            with contextlib.suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, self.free_bytes - left_bytes)
            with contextlib.suppress(OSError):
                while self.free_bytes > left_bytes:
                    file.write(block)

    def free_disk(self) -> None:
        """Free the space that `fill_disk` has taken."""
        self._ballast.unlink(missing_ok=True)

    @property
    def free_bytes(self) -> int:
        """Free space on the disk."""
        state = os.statvfs(self.disk)
        return state.f_bavail * state.f_frsize

    def heal(self) -> None:
        """End the faults of its packets, its disk and its clock."""
        self.block_packets_from(())
        self.free_disk()
        self.injector.slow_disk(0)
        self.injector.shift_clock(0)


class Hosts:
    """A bridge with hosts, which exist until the end of a `with` block.

    The caller must be in new namespaces: see `network.enter_namespaces`.

    Args:
        directory: For the disks.
        control_disk_bytes: The size of each control node's disk, which is in memory.
    """

    def __init__(self, directory: Path, control_disk_bytes: int = _CONTROL_DISK_BYTES) -> None:
        self.control_disk_bytes = control_disk_bytes
        self._directory = directory
        self._library = build(directory)
        self._all: list[Host] = []

    def __enter__(self) -> Self:
        create_bridge()
        return self

    def __exit__(self, *_: object) -> None:
        for host in self._all:
            host.remove()

    def add(self) -> Host:
        """Create a host that has no disk yet."""
        host = Host(len(self._all) + 1, self._directory, self._library)
        self._all.append(host)
        host.build()
        return host
