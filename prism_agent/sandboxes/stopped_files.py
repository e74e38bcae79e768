"""Gives access to the files of stopped sandboxes.

The agent never reads the disk of a sandbox itself. It starts the sandbox without its command,
secrets and network, so that the disk and the volumes are mounted with the usual isolation. Only the
supervisor runs then, and no program of the sandbox.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK
from prism_agent.errors import BootEndedError, StartError, StartTimeoutError
from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.reconciler.model import Phase
from prism_agent.runtime.base import Runtime, SandboxDisks
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.monitor import kill
from prism_agent.sandboxes.start_dependencies import StartDependencies
from prism_agent.sandboxes.state import AgentState
from prism_agent.sandboxes.writable_mounts import all_mounts
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError
from prism_contract.image_names import SNAPSHOT, split_owner
from prism_contract.reasons import CLUSTER_FAULTS
from prism_daemon_base.objects import is_object


@dataclass(slots=True)
class _Opened:
    """The mounted files of a stopped sandbox, and the number of calls that use them."""

    running: asyncio.Future[RunningSandbox]
    calls: int = 0
    unused: asyncio.Event = field(default_factory=asyncio.Event)


def _origin_of(error: Exception, stop_reason: str) -> str:
    """Return who has caused a failed start. Root in a machine can destroy its file system."""
    if isinstance(error, BootEndedError) and stop_reason not in CLUSTER_FAULTS:
        return "sandbox"
    if isinstance(error, PrismError):
        return error.origin
    is_of_cluster = isinstance(error, BootEndedError | StartTimeoutError | OSError)
    return "cluster" if is_of_cluster else "caller"


class StoppedFiles:
    """Makes the files of stopped sandboxes accessible.

    Args:
        state: The sandboxes on this node.
        dependencies: The runtimes, images, secrets and devices of this node.
    """

    def __init__(self, state: AgentState, dependencies: StartDependencies) -> None:
        self._state = state
        self._dependencies = dependencies
        self._opened: dict[str, _Opened] = {}

    @contextlib.asynccontextmanager
    async def open(
        self, handle: SandboxHandle
    ) -> AsyncIterator[tuple[RunningSandbox, Callable[[], None]]]:
        """Mount the files of a stopped sandbox. Calls at the same time share the mount.

        Until the last call has ended, the sandbox can neither start nor be deleted. Code that needs
        to do so first ends the calls with `Connections.close`.

        Yields:
            The sandbox, and a function that releases the mount before the end of the block. The
            function is needed because a call stays blocked while its client does not read.

        Raises:
            WrongStateError: Its files cannot be mounted.
            SandboxGoneError: The sandbox is not stopped any more, or the agent ends.
        """
        sandbox_id = handle.record.sandbox_id
        opened = self._opened.get(sandbox_id)
        if opened is None:
            if self._state.batch.group is None:
                raise SandboxGoneError("prism-agent is stopping")
            opened = _Opened(asyncio.get_running_loop().create_future())
            self._opened[sandbox_id] = opened
            self._state.batch.group.create_task(self._hold(handle, opened))
        opened.calls += 1

        def release() -> None:
            opened.calls -= 1
            if not opened.calls:
                # A later call mounts the files again, after this mount has ended.
                del self._opened[sandbox_id]
                opened.unused.set()

        with contextlib.ExitStack() as held:
            held.callback(release)
            yield await asyncio.shield(opened.running), held.close

    async def _hold(self, handle: SandboxHandle, opened: _Opened) -> None:
        """Keep the supervisor of a stopped sandbox running until no call needs it."""
        record = handle.record
        async with handle.disk:
            if opened.unused.is_set():
                return
            sandbox = self._state.reconciler.sandboxes.get(record.sandbox_id)
            if sandbox is None or sandbox.phase in (Phase.DELETING, Phase.DELETED):
                opened.running.set_exception(SandboxGoneError("the sandbox was deleted"))
                return
            if sandbox.phase is not Phase.STOPPED:
                # It may run now, so nothing below may touch its processes.
                opened.running.set_exception(
                    SandboxGoneError("the sandbox was started during the call; repeat it")
                )
                return
            try:
                async with self.started(handle) as running:
                    opened.running.set_result(running)
                    await opened.unused.wait()
            except WrongStateError as error:
                opened.running.set_exception(error)

    @contextlib.asynccontextmanager
    async def started(self, handle: SandboxHandle) -> AsyncIterator[RunningSandbox]:
        """Run the supervisor of a stopped sandbox during a block. The caller holds its disk lock.

        Raises:
            WrongStateError: Its files cannot be mounted.
        """
        runtime = self._dependencies.runtimes.get(handle.record.runtime)
        if runtime is None:
            message = f"runtime {handle.record.runtime} does not work on this node"
            raise WrongStateError(message, metadata={"origin": "cluster"})
        try:
            try:
                running = await self._start(handle, runtime)
            except (StartError, PrismError, OSError) as error:
                message = f"the files of the stopped sandbox cannot be read: {error}"
                origin = _origin_of(error, handle.record.reason)
                raise WrongStateError(message, metadata={"origin": origin}) from None
            with contextlib.closing(running.guest):
                yield running
        finally:
            await kill(runtime, handle)

    async def _start(self, handle: SandboxHandle, runtime: Runtime) -> RunningSandbox:
        record = handle.record
        images = self._dependencies.images
        owner = split_owner(handle.spec.image)[0]
        source = record.wanted.pin or handle.spec.image
        image = images.load(record.image, owner) if record.image else images.find(source)
        if image is None:
            raise StartError("its image was removed from this node")
        spec = sandbox_pb2.SandboxSpec(image=handle.spec.image, limits=handle.spec.limits)
        disk = self._state.journal.directory(record.sandbox_id) / DISK
        image = self._dependencies.with_layers(image, record)
        if handle.spec.image.startswith(SNAPSHOT) and not disk.exists():
            # An empty disk would take the place of the snapshot's files.
            raise StartError("it was stopped before it got the files of its snapshot: start it")
        if not all(map(is_object, record.wanted.mounted)):
            raise StartError("it was stopped before it got the images that it mounts: start it")
        await self._dependencies.mounted.pull(handle, lambda _: None)  # it may have moved here
        if (mounted := self._dependencies.mounted.find(handle)) is None:
            raise StartError("an image that it mounts was removed from this node")
        mounts = all_mounts(handle.spec, image.config.volumes)
        disks = SandboxDisks(image, disk, handle.spec.volumes, (), mounts, mounted)
        return RunningSandbox(await runtime.start(record, spec, disks, NO_EDITS), image.config)
