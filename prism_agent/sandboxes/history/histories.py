"""The recorders of all sandboxes on this node, and what they share."""

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from functools import partial
from typing import Final

from prism_agent.data.images.source import ImageSource
from prism_agent.data.logs.store import LogStore
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.snapshot import plain_name
from prism_agent.data.workers.allowance import WORKER_MEMORY_BYTES
from prism_agent.gate.policies import Policy
from prism_agent.linux.node_size import MEMORY_BYTES
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.gate import OutputGate
from prism_agent.sandboxes.history.marks import MarkServer, Turns
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.history.tracking import Tracking
from prism_agent.sandboxes.history.writer import StepWriter
from prism_agent.sandboxes.monitor import kill_immediately
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.stopped_files import StoppedFiles
from prism_agent.secret_store import SecretStore
from prism_contract.causes import HISTORY_UNREACHABLE
from prism_contract.errors import StepPendingError
from prism_contract.image_names import parse_step_name
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: How long a read waits for the latest steps of a sandbox. Then its caller must ask again.
_STORE_WAIT_S: Final = 10.0
#: Memory for the lists of files of all recorders. Further lists go to disk.
_MEMORY_BYTES_MAX: Final = MEMORY_BYTES // 16
#: The same for one process. A worker needs the rest for its other caches and for running calls.
_PROCESS_BYTES_MAX: Final = WORKER_MEMORY_BYTES // 4
#: How often these limits are checked while sandboxes make steps.
_MEMORY_CHECK_S: Final = 1.0


@contextlib.asynccontextmanager
async def or_pending(wait_s: float | None = None) -> AsyncIterator[None]:
    """End a wait for steps with a StepPendingError, before the caller takes the node for dead."""
    try:
        async with asyncio.timeout(_STORE_WAIT_S if wait_s is None else wait_s):
            yield
    except TimeoutError:
        raise StepPendingError("its node is still storing the latest steps") from None


class Histories:
    """Has a recorder for each sandbox with a history.

    Args:
        state: The sandboxes on this node.
        layers: The layers from which they have started.
        logs: Stores their steps.
        images: The images of this node.
        secrets: The values that no step may contain.
        stopped: Boots a virtual machine for the files of its last step.
    """

    def __init__(
        self,
        state: AgentState,
        layers: SnapshotLayers,
        logs: LogStore,
        images: ImageSource,
        secrets: SecretStore,
        stopped: StoppedFiles,
    ) -> None:
        self.state = state
        self.layers = layers
        self.logs = logs
        self.images = images
        self.secrets = secrets
        self.stopped = stopped
        self.quota_left: dict[str, int] = {}
        self.is_shutting_down = False
        self.steps = 0
        self.gaps = 0
        self.files_wait_s = 0.0
        #: The remaining quotas after the last message of the leader.
        self._reported_quota_left: dict[str, int] = {}
        #: By sandbox ID.
        self._recorders: dict[str, Recorder] = {}
        self._gates: dict[str, OutputGate] = {}
        self._turns: dict[str, Turns] = {}
        self._has_worked = asyncio.Event()
        self._group: asyncio.TaskGroup | None = None
        #: Work that came before `run` began.
        self._pending: list[Callable[[], Coroutine[None, None, None]]] = []

    def add(self, handle: SandboxHandle) -> None:
        """Record the steps of a sandbox from now on, if it has a history."""
        if handle.spec.HasField("history"):
            self._recorders[handle.record.sandbox_id] = recorder = Recorder(self, handle)
            if recorder.writer.is_restorable:
                gate = OutputGate(self.state, recorder)
                recorder.listener = recorder.writer.listener = gate
                self._gates[handle.record.sandbox_id] = gate
            if handle.spec.model:
                sandbox_id = handle.record.sandbox_id
                self._turns[sandbox_id] = Turns(recorder, self.gate(sandbox_id))
            if handle.spec.mark_port:
                self._start(MarkServer(recorder).run)

    def remove(self, sandbox_id: str) -> None:
        """Forget a sandbox that is deleted."""
        self._gates.pop(sandbox_id, None)
        self._turns.pop(sandbox_id, None)
        if (recorder := self._recorders.pop(sandbox_id, None)) is not None:
            recorder.writer.close()

    def find(self, sandbox_id: str) -> Recorder | None:
        """Return the recorder of a sandbox; None if it has no history."""
        return self._recorders.get(sandbox_id)

    def gate(self, sandbox_id: str) -> OutputGate | None:
        """Return the gate of a sandbox; None unless the sandbox is restorable."""
        return self._gates.get(sandbox_id)

    def reading(
        self, sandbox_id: str, *, is_copy: bool = False
    ) -> contextlib.AbstractAsyncContextManager[None]:
        """Pass the gate with a call that takes the disk, if the sandbox is restorable."""
        if (gate := self.gate(sandbox_id)) is None:
            return contextlib.nullcontext()
        return gate.passing(Policy.READ_DISK, is_copy=is_copy)

    async def before_opening(self, sandbox_id: str) -> None:
        """Call `OutputGate.before_opening`, if the sandbox is restorable."""
        if (gate := self.gate(sandbox_id)) is not None:
            await gate.before_opening()

    async def before_sending(self, sandbox_id: str) -> None:
        """Call `OutputGate.before_sending`, if the sandbox is restorable."""
        if (gate := self.gate(sandbox_id)) is not None:
            await gate.before_sending()

    async def begin_turn(self, sandbox_id: str, method: str, path: str) -> None:
        """Call `Turns.begin`, if the sandbox has a history."""
        if (turns := self._turns.get(sandbox_id)) is not None:
            await turns.begin(method, path)

    async def wait_for_files(self, sandbox_id: str) -> None:
        """Call `StepWriter.wait_for_files`, if the sandbox has a history."""
        if (recorder := self.find(sandbox_id)) is not None:
            await recorder.writer.wait_for_files()

    async def crashed(self, sandbox_id: str) -> None:
        """Turn the unread steps of a crashed machine into gaps, because its page cache is gone."""
        recorder = self.find(sandbox_id)
        if recorder is not None and recorder.writer.has_unread_files():
            with contextlib.suppress(OSError):
                if not await self.state.is_machine(recorder.handle):
                    return
            recorder.writer.give_up_files("the machine has ended before these files were read")

    def read_failed(self, handle: SandboxHandle, why: str) -> None:
        """End a restorable sandbox that cannot read the step from which it has started.

        Its programs would go on with other results. Its recovery waits for a replica instead.
        """
        recorder = self.find(handle.record.sandbox_id)
        if recorder is None or not recorder.writer.is_restorable or handle.end_reason is not None:
            return
        is_running = self.state.reconciler.sandboxes[handle.record.sandbox_id].phase is Phase.READY
        if is_running and handle.footprint and parse_step_name(plain_name(handle.spec.image)):
            handle.end_reason = HISTORY_UNREACHABLE, why  # from now on, no exec gets a result
            self._start(partial(kill_immediately, handle, HISTORY_UNREACHABLE, why))

    def unprotected(self) -> list[StepWriter]:
        """Return the writers of the restorable sandboxes whose last step has no files."""
        return [it for it in self._writers() if it.gap and it.is_restorable]

    def _writers(self) -> Iterator[StepWriter]:
        return (it.writer for it in self._recorders.values())

    async def run(self) -> None:
        """Run the tasks of the writers and of the logs, until cancelled."""
        async with asyncio.TaskGroup() as self._group:
            self._group.create_task(self.logs.run())
            while self._pending:
                self._start(self._pending.pop())
            while await self._has_worked.wait():
                await asyncio.sleep(_MEMORY_CHECK_S)
                if all(each.is_idle.is_set() for each in self._writers()):
                    self._has_worked.clear()
                await self._limit_memory()

    async def _limit_memory(self) -> None:
        """Move the largest lists of files to disk, until the others fit into the memory limits."""
        # Lists that are in use get their memory first, because only idle ones can be moved.
        loaded = [
            (it.is_idle.is_set(), it.tracker)
            for it in self._writers()
            if it.tracker is not None and it.tracker.is_loaded
        ]
        loaded.sort(key=lambda it: (it[0], it[1].cache.own_bytes + it[1].cache.shared_bytes))
        node_bytes = 0
        process_bytes = Counter[object]()
        shared = set[object]()
        excess = defaultdict[object, list[Tracking]](list)
        for _, tracker in loaded:
            process = tracker.runner.worker
            size_bytes = tracker.cache.own_bytes
            if (key := (process, tracker.cache.shared_id)) not in shared:
                size_bytes += tracker.cache.shared_bytes
            room_bytes = _PROCESS_BYTES_MAX - process_bytes[process]
            if size_bytes > min(room_bytes, _MEMORY_BYTES_MAX - node_bytes):
                excess[process].append(tracker)
            else:
                shared.add(key)
                node_bytes += size_bytes
                process_bytes[process] += size_bytes
        async with asyncio.TaskGroup() as group:
            for trackers in excess.values():
                group.create_task(_unload(trackers))

    def wake(self, writer: StepWriter) -> None:
        """Start a task that runs `StepWriter.work`."""
        self._start(writer.work)
        self._has_worked.set()

    def _start(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        if self._group is None:
            self._pending.append(work)
        else:
            self._group.create_task(work())

    async def wait_until_stored(self, stream: str) -> str | None:
        """Wait for the steps of a stream that have ended. Return why some are not in the log.

        Raises:
            StepPendingError: They need more time.
        """
        recorder = self.find(stream.partition(".")[0])
        if recorder is None or recorder.writer.stream.id != stream:
            return None
        async with or_pending():
            await recorder.writer.wait_for_end()
            await recorder.writer.wait_until_stored()
        return recorder.writer.problem

    def set_quota_left(self, quota_left: Mapping[str, int]) -> None:
        """Replace the remaining quota of all projects. One that is not listed has no limit."""
        # The leader learns only from the answer what this node has stored since the last message.
        used = {key: it - self.quota_left[key] for key, it in self._reported_quota_left.items()}
        self.quota_left = {key: max(0, room - used.get(key, 0)) for key, room in quota_left.items()}
        self._reported_quota_left = dict(self.quota_left)


async def _unload(trackers: list[Tracking]) -> None:
    for each in reversed(trackers):
        try:
            await run_in_thread(each.unload)
        except Exception:  # a history must never end the agent
            logger.exception("cannot move a list of files to disk")
