"""Decides whether a gVisor sandbox can be saved and resumed, and prepares its resume."""

import hashlib
import os
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.saved_machine import (
    SavedMachine,
    find_saved,
    machine_of,
    pages_of,
    ticket_of,
)
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.gvisor import image, release
from prism_agent.runtime.gvisor.bundle import BundleSettings
from prism_agent.runtime.gvisor.hold import End, Hold
from prism_agent.runtime.gvisor.saving import remove_leftovers
from prism_agent.runtime.gvisor.shared_files import SharedDirectory
from prism_agent.runtime.saved_execs import read_execs
from prism_agent.runtime.saved_guests import USES_NODE_FILES, cannot_resume, check_resumable
from prism_agent.storage.record import Record
from prism_contract.limits import MIB
from prism_daemon_base.files import sync_directory

#: The rate of loading memory that the timeout of a resume assumes.
_BYTES_PER_S: Final = 16 * MIB


def find_obstacle(record: Record, disks: SandboxDisks, runsc: release.Runsc) -> str | None:
    """Return why a sandbox that is starting can never be saved; None if it can."""
    spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
    if disks.volumes or not disks.image.digest:
        return USES_NODE_FILES
    if spec.tmpfs:
        return "it has a tmpfs, which is outside its kernel"
    if spec.seal and record.wanted.epoch == 1:
        return "it is not sealed yet"
    if record.device and not runsc.is_current:
        return f"it has a network, which only gVisor {release.RECOMMENDED} or later can save"
    return None


def describe_sandbox(
    record: Record, disks: SandboxDisks, bundle: BundleSettings, memory_format: str
) -> SavedMachine:
    """Return the header for the saves of a sandbox, without the sizes."""
    limits = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec).limits
    images = sorted(
        (path, it.content_digest, [layer.blob for layer in it.saved])
        for path, it in disks.mounted.items()
    )
    mounts = sorted((it.path, it.file, it.subpath) for it in disks.mounts)
    hardening = bundle.has_read_only_root, bundle.restrictions, limits.shm_size_bytes
    described = repr((disks.image.content_digest, images, mounts, hardening))
    return SavedMachine(
        machine=memory_format,
        disk_bytes=len(GUEST_HEADER),
        has_network=bool(record.device),
        mounts=hashlib.sha256(described.encode()).hexdigest()[:32],
    )


@dataclass(frozen=True, slots=True)
class Resume:
    """The resume of a saved sandbox. Methods block, and raise an OSError or a StartError.

    Attributes:
        disk: The sandbox's disk.
        source: The file with the saved machine: the sandbox's own one, or a ticket.
        saved: Its header.
        layout: Its layout.
        is_copy: Whether another sandbox has saved it.
    """

    disk: Path
    source: Path
    saved: SavedMachine
    layout: image.Layout
    is_copy: bool

    @classmethod
    def find(
        cls, record: Record, disks: SandboxDisks, memory_format: str, limits: sandbox_pb2.Limits
    ) -> Self | None:
        """Return the resume that a start must do, or None if the sandbox boots."""
        disk = disks.writable_disk
        source = ticket_of(disk) if ticket_of(disk).exists() else machine_of(disk)
        if not source.exists():
            return None
        if (saved := find_saved(source)) is None:
            raise cannot_resume("it is damaged")
        check_resumable(saved, disks, memory_format)
        layout = image.read_layout(source, saved)
        if layout.processes_max > max(2, limits.processes_max):
            raise cannot_resume(f"its process limit must be {layout.processes_max} or more")
        if layout.sizes[0] > limits.memory_bytes:
            raise cannot_resume(f"it needs more than {layout.sizes[0] // MIB} MiB of memory")
        return cls(disk, source, saved, layout, is_copy=not record.wanted.resumes)

    @property
    def loading_s(self) -> float:
        """How much longer than a start the resume may take."""
        return self.saved.memory_bytes / _BYTES_PER_S

    def prepare(
        self, wanted: SavedMachine, obstacle: str | None, shared: SharedDirectory, hostname: str
    ) -> None:
        """Fill the bundle and the shared directory. `wanted` describes the starting sandbox."""
        saved = self.saved
        if saved.has_network != wanted.has_network:
            raise cannot_resume("it had a network" if saved.has_network else "it had no network")
        if obstacle or saved.mounts != wanted.mounts:
            raise cannot_resume("it had other volumes, mounts or hardening")
        directory = self.disk.parent
        image.unpack(pages_of(self.disk), self.layout, directory / "bundle")
        hold = Hold(shared)
        with self.source.open("rb", buffering=0) as file:
            part = file.fileno(), saved.execs_offset, saved.execs_bytes
            for entry, _ in read_execs(directory / "execs", *part, hold.rings):
                hold.add_exec(entry)
        hold.end(End.COPIED if self.is_copy else End.RESUMED, self.layout.paused_s, hostname)

    def use_up(self) -> None:
        """Make sure that the saved sandbox starts only once. Its programs run when it is loaded."""
        self.source.rename(self.disk.with_name(image.USED))
        sync_directory(self.disk.parent)

    def finish(self, shared: SharedDirectory, exit_code: int | None) -> None:
        """Remove the saved memory, or keep it if runsc has failed before any program has run."""
        if exit_code is not None and exit_code > 0 and not Hold(shared).has_ended():
            self.disk.with_name(image.USED).rename(self.source)
        # Freeing 500 MB takes 0.2 s, and the last descriptor does it.
        pages = os.open(pages_of(self.disk), os.O_RDONLY | os.O_CLOEXEC)
        try:
            remove_leftovers(self.disk.parent)
        finally:
            threading.Thread(target=os.close, args=(pages,), daemon=True).start()
