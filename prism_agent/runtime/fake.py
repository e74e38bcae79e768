"""A runtime without processes, to benchmark the control plane with thousands of sandboxes."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Final

from msgspec import Struct
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.saved_machine import (
    SavedMachine,
    find_saved,
    forget_memory,
    write_header,
)
from prism_agent.data.disks.user import GuestMemory, MachineCopy
from prism_agent.data.images.image import Image
from prism_agent.errors import StartError
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.linux.devices.cdi import Edits
from prism_agent.runtime.base import Probe, SandboxDisks
from prism_agent.runtime.guest import ROOT, ExecChannel, Footprint, Guest, Usage, User
from prism_agent.storage.record import Record
from prism_contract.errors import NotServedError
from prism_contract.image_names import SNAPSHOT
from prism_daemon_base.capabilities import Capability, can_resume

MESSAGE: Final = "runs nothing: for benchmarks of the control plane only"


class FakeMemory(Struct, frozen=True):
    """Pretends to save a machine: writes a disk that has only a header."""

    disk: Path
    machine: str
    is_resumed: bool = False
    obstacle: str | None = None

    def save_copy(self, copy: MachineCopy, on_part: Callable[[], None]) -> SavedMachine:
        """Fail, because a fake sandbox has no disk while it runs."""
        del copy, on_part
        raise NotServedError("a snapshot of a sandbox that runs nothing")

    def save_and_end(self, on_part: Callable[[], None]) -> None:
        """Write the sandbox's disk, with the header of a saved machine."""
        on_part()
        self.disk.parent.mkdir(mode=0o700, exist_ok=True)
        with self.disk.open("wb") as file:
            saved = SavedMachine(machine=self.machine, disk_bytes=len(GUEST_HEADER))
            write_header(file.fileno(), saved)
            file.truncate(saved.end)


class FakeGuest:
    """A guest without processes, files and ports."""

    execs: ExecChannel | None = None
    footprint: Footprint | None = None
    cpu_footprint: Footprint | None = None
    memory: GuestMemory | None = None

    async def find_user(self, text: str) -> User:
        """Return root, its only user."""
        del text
        return ROOT

    def open_files(self, access: FileAccess) -> Files:
        """Fail, because a fake sandbox has no files."""
        del access
        raise NotServedError("file access in a sandbox that runs nothing")

    def connect(self, link: SupervisorLink) -> PortForward:
        """Fail, because a fake sandbox has no ports."""
        del link
        raise NotServedError("port forwarding into a sandbox that runs nothing")

    def usage(self) -> Usage:
        """Return zero usage."""
        return Usage()

    def oom_kills(self) -> int:
        """Return 0."""
        return 0

    async def freeze(self) -> None:
        """Do nothing."""

    async def thaw(self) -> None:
        """Do nothing."""

    def freeze_disk(self) -> contextlib.AbstractContextManager[None]:
        """Do nothing."""
        return contextlib.nullcontext()

    def may_map_files(self) -> bool:
        """Return False: it has no files."""
        return False

    def open_changes(self) -> int:
        """Fail: it has no files."""
        raise NotServedError("reading the files of this sandbox")

    async def kill_programs(self) -> None:
        """Do nothing."""

    def abort(self) -> None:
        """Do nothing."""

    async def wait(self) -> None:
        """Wait forever."""
        await asyncio.Event().wait()

    def close(self) -> None:
        """Do nothing."""


class FakeRuntime:
    """Reports each sandbox as started, but starts no processes. Execs fail with an explanation."""

    name = "fake"
    capabilities: frozenset[Capability] = frozenset({Capability.MEMORY, Capability.STEP_FILES})
    memory_format = "fake"
    probe_timeout_s = 30.0
    slow_launch_s = 20.0
    notes: Mapping[Capability, str] = MappingProxyType({Capability.PROGRAMS: MESSAGE})

    async def probe(self, image: Image) -> Probe:
        """Return that the runtime is ready; it works on every machine."""
        del image
        return Probe(ready=True, message=MESSAGE, version="1")

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Return a guest without processes."""
        del devices
        is_new = record.is_first_start and not spec.image.startswith(SNAPSHOT)
        if saved := (
            None if is_new and not record.wanted.resumes else find_saved(disks.writable_disk)
        ):
            if not disks.may_resume or not can_resume(self.memory_format, saved.machine):
                raise StartError(f"the saved machine ({saved.machine}) cannot resume here")
            forget_memory(disks.writable_disk)
        record.runtime_state["disk"] = str(disks.writable_disk)
        guest = FakeGuest()
        guest.memory = FakeMemory(
            disks.writable_disk, self.memory_format, is_resumed=saved is not None
        )
        return guest

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Do nothing."""

    def read_start_log(self, record: Record) -> str:
        """Return an empty text."""
        del record
        return ""

    async def adopt(self, record: Record) -> Guest | None:
        """Return a guest, unless the sandbox was saved. A fake sandbox cannot end by itself."""
        guest = FakeGuest()
        if disk := str(record.runtime_state.get("disk", "")):
            if find_saved(Path(disk)):
                return None
            guest.memory = FakeMemory(Path(disk), self.memory_format)
        return guest

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Do nothing."""

    async def kill(self, record: Record) -> None:
        """Do nothing."""

    async def check_and_mark_guest_disk(self, record: Record) -> bool:
        """Return False, because no guest writes to the disk."""
        del record
        return False

    async def discard(self, record: Record) -> None:
        """Do nothing."""

    async def delete(self, record: Record) -> None:
        """Do nothing."""

    def final_usage(self, record: Record) -> Usage:
        """Return zero usage."""
        del record
        return Usage()

    async def sweep(self, keep: set[str]) -> list[str]:
        """Return an empty list."""
        del keep
        return []

    async def close(self) -> None:
        """Do nothing."""
