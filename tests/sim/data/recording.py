"""Lets the real recorders of a node record sandboxes that are only files."""

import asyncio
import math
from types import SimpleNamespace as Fake
from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.guest.supervisor.protocol import State
from prism_agent.runtime.guest import Usage
from prism_agent.sandboxes.fence import Fence
from prism_agent.sandboxes.handle import DiskLock, parse_spec
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.secret_store import SecretStore
from prism_agent.storage.journal import boot_id
from prism_contract.errors import DeadlineError, SandboxGoneError
from tests.sim.data.disk import MemoryPath
from tests.sim.data.processes import running_loop
from tests.sim.plane.loop import EPOCH_S

_RUNNING = Fake(guest=Fake(usage=Usage))
#: The deadline of a command that waits for the step before it.
_WAIT_S = 9.0
#: The deadline of an answer. It is long enough to replace two replicas in a row.
_ANSWER_S = 45.0


async def is_machine(_handle: object) -> bool:
    return False


class Exec:
    """A command that has written the file with a name. It survives the agent."""

    def __init__(self, file: str) -> None:
        now_s = EPOCH_S + running_loop().time()
        self.header = Fake(sequence=0, exit_s=now_s, state=State.DRAINED)
        self.pid = 1
        self.lost = False
        self.record = Fake(
            helper=False,
            terminal=False,
            detached=False,
            exec_id=file,
            argv=[file],
            step=0,
            start_time_s=now_s,
            restarts=False,
            resumes=False,
            settled=True,
            interrupted=False,
        )

    def exit(self) -> sandbox_pb2.ExecExit:
        return sandbox_pb2.ExecExit(exit_code=0)

    def refresh(self) -> None:
        pass

    open_ring = refresh


class Recording:
    """Does for histories what `SandboxManager` and its handlers do. Methods take a `Sandbox`."""

    def __init__(
        self, root: MemoryPath, sandboxes: dict[str, Any], layers: Any, logs: Any, images: Any
    ) -> None:
        self._directory = lambda key: root / "sandboxes" / key
        state: Any = Fake(
            journal=Fake(directory=self._directory),
            reconciler=Fake(sandboxes=sandboxes, fenced=False),
            is_machine=is_machine,
            runtimes={},
        )
        leases: Any = Fake(has_expired=lambda it: not sandboxes[it.sandbox_id].has_lease)
        state.fence = Fence(state.reconciler, leases)
        self.histories = Histories(state, layers, logs, images, SecretStore(), None)

    def add(self, sandbox: Any, *, is_new: bool) -> None:
        """Record a sandbox that has just started, or that an earlier agent process has started."""
        key = sandbox.row.id
        wanted = sandbox.wanted
        record = Fake(
            sandbox_id=key,
            placed_epoch=wanted.placed_epoch,
            wanted=wanted,
            image=sandbox.image,
            disk_key=sandbox.disk_key,
            layers=sandbox.saved,
            next_step=0,
            boot_id="" if is_new else boot_id(),
            began_with_disk=False,
            is_first_start=not sandbox.restored_epoch,
            runtime="",
            phase=None,
            reason="NOT_ASSIGNED",
            restored_epoch=sandbox.restored_epoch,
        )
        handle: Any = Fake(
            memory_objects=(),
            memory_files=(),
            memory_files_listed_s=math.inf,
            record=record,
            spec=parse_spec(wanted.spec),
            disk=DiskLock(),
            running=_RUNNING,
            has_processes=False,
            footprint=None,
            execs=Fake(listed=lambda **_: ()),
            load_execs=lambda: None,
            execs_or_none=None,
            grace=None,
            end_reason=None,
        )
        (self._directory(key) / DISK).write_bytes(sandbox.disk)
        if recorder := self.histories.find(key):  # after a restore
            vars(recorder.handle.record).update(vars(record))
            recorder.handle.spec = handle.spec
        else:
            self.histories.add(handle)
        if is_new:
            self.histories.find(key).started(has_new_disk=True)
        else:
            self.histories.find(key).adopt(sandbox.execs)

    async def admit(self, sandbox: Any) -> None:
        """Wait until a command may run."""
        if sandbox.is_ending:
            raise SandboxGoneError("the sandbox is ending")
        recorder = self.histories.find(sandbox.row.id)
        try:
            async with asyncio.timeout(_WAIT_S):
                await self.histories.gate(sandbox.row.id).admit()
                await recorder.writer.wait_for_files()
        except TimeoutError:
            raise DeadlineError("the files of the last step are not read") from None
        if sandbox.is_ending:
            raise SandboxGoneError("the sandbox is ending")

    async def release(self, sandbox: Any) -> None:
        """Wait until the answer to a command may leave the node."""
        try:
            async with asyncio.timeout(_ANSWER_S):
                await self.histories.gate(sandbox.row.id).release()
        except TimeoutError:
            raise DeadlineError("the answer cannot leave its node") from None

    def write(self, sandbox: Any, file: str) -> int:
        """Run a command that writes a file, if it has a name. Return the number of its step."""
        recorder = self.histories.find(sandbox.row.id)
        sandbox.execs.append(exec_ := Exec(file))
        recorder.exec_begins(exec_)
        if file:
            sandbox.disk += f" {file}".encode()
        (self._directory(sandbox.row.id) / DISK).write_bytes(sandbox.disk)
        recorder.exec_ends(exec_)
        return exec_.record.step

    async def end(self, sandbox: Any, *, is_deleted: bool) -> None:
        """Record the last step."""
        key = sandbox.row.id
        if (recorder := self.histories.find(key)) is not None:
            recorder.handle.running = None
            await recorder.ended("ended")
            if is_deleted:
                self.histories.remove(key)
        if is_deleted:
            self._directory(key).remove_tree()
