"""A sandbox, for asyncio."""

import logging
from collections.abc import Mapping, Sequence

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2
from typing_extensions import Unpack

from prism_client.aio.cleanup import complete
from prism_client.aio.connection import Connection
from prism_client.aio.files import AsyncFiles
from prism_client.aio.models import SandboxInfo
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.batches import create_forks
from prism_client.aio.operations.lifecycle import (
    create_sandbox,
    delete_sandbox,
    get_with_usage,
    restart_sandbox,
    update_options,
)
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.options import SandboxOptions
from prism_client.aio.results import Usage
from prism_client.aio.sandbox_commands import AsyncSandboxCommands
from prism_client.aio.sandbox_network import AsyncSandboxNetwork
from prism_client.aio.sandbox_snapshots import AsyncSandboxSnapshots
from prism_client.aio.watching import report_refusals
from prism_client.options.apply import make_update

logger = logging.getLogger(__name__)


class AsyncSandbox(AsyncSandboxCommands, AsyncSandboxNetwork, AsyncSandboxSnapshots):
    """A sandbox: an isolated Linux environment for running untrusted code.

    `create` and `connect` return one. `async with` deletes it at the end of the block. Without
    it, the sandbox stays until `delete`, or until its `ttl` has passed.

    Example:
        async with AsyncSandbox.create("python:3.12-slim") as sandbox:
            result = await sandbox.exec("python3 -c 'print(6 * 7)'")
            print(result.stdout)

    Attributes:
        files: The sandbox's files.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        origin: snapshot_pb2.Snapshot | None = None,
    ) -> None:
        self._origin = origin if origin and connection.to(sandbox) is connection else None
        self._reference = SandboxRef(connection, sandbox)
        self._connection = self._reference.connection
        self._sandbox = sandbox
        self.files = AsyncFiles(self._reference)

    @classmethod
    @awaitable_context_manager
    async def create(cls, image: str = "host", **options: Unpack[SandboxOptions]) -> "AsyncSandbox":
        """Create a sandbox, and wait until it accepts commands.

        If its node has the image, the node accepts commands at once, and holds them until the
        sandbox has started. If that start fails, the first call to the sandbox raises the error.

        Args:
            image: Image of the root file system, as Docker names it, such as "python:3.12-slim". A
                node that does not have it pulls it. "host" uses the node's own system directories.
            options: See `SandboxOptions`.

        Raises:
            InvalidArgumentError: An option has an invalid value.
            ClientError: The sandbox cannot start, and has been deleted. The reason says why, such
                as IMAGE_NOT_FOUND, NO_SUITABLE_NODE (see `wait_for_node`) or WAIT_TIMEOUT (it did
                not start in time).
            SandboxGoneError: Somebody deleted the sandbox before it started.
        """
        return cls(*await create_sandbox(Connection.shared(), image, options))

    @classmethod
    @awaitable_context_manager
    async def connect(cls, name: str) -> "AsyncSandbox":
        """Return an existing sandbox.

        Args:
            name: Id or exact name.

        Raises:
            NotFoundError: There is no such sandbox.
        """
        return cls(*await find_sandbox(Connection.shared(), name))

    async def __aenter__(self) -> "AsyncSandbox":
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if failure := await complete(self.delete, after=error):
            logger.warning("sandbox %s was not deleted: %s", self.name, failure)

    async def info(self) -> SandboxInfo:
        """Return the current state and the properties of the sandbox."""
        await self._wait_for_start()
        return SandboxInfo.from_proto(await sandboxes.get(self._reference, with_activity=True))

    async def usage(self) -> Usage | None:
        """Return the resource usage of the sandbox on its node so far, also between commands.

        Returns:
            None if the sandbox is neither running nor paused, or if its node has no cgroups.

        Raises:
            UnreachableError: The sandbox runs, but its node does not answer.
        """
        await self._wait_for_start()
        record = await get_with_usage(self._connection, self.id)
        return Usage.from_proto(record.usage)

    async def explain(self) -> str:
        """Say what the sandbox waits for and when it may start, or why it is on its node."""
        record = await sandboxes.get(self._reference, with_explanation=True)
        return "\n".join(record.explanation)

    async def update(
        self,
        *,
        ttl: float | str | None = None,
        labels: Mapping[str, str] | None = None,
        cpu: float | str | None = None,
        memory: int | str | None = None,
        disk: int | str | None = None,
        processes: int | None = None,
        reserved_cpu: float | str | None = None,
        reserved_memory: int | str | None = None,
        allow: Sequence[str] | None = None,
        allow_dns: Sequence[str] | None = None,
        idle_timeout: float | str | None = None,
        on_idle: str | None = None,
        start_command: bool | str | Sequence[str] | None = None,
        ready_check: int | str | None = None,
        ready_timeout: float | str | None = None,
        stateless: bool | None = None,
    ) -> None:
        """Change the settings of the sandbox. Settings that you omit stay unchanged.

        Args:
            ttl: Time from now until the sandbox is deleted, in seconds or such as "10m". "never"
                removes the time to live.
            labels: Labels to set. An empty value removes the label.
            cpu: Limit of CPU time, in cores.
            memory: Limit of memory, in bytes or such as "512Mi".
            disk: Size of the disk. It grows at the next start.
            processes: Limit of processes and threads.
            reserved_cpu: CPU time that is guaranteed to the sandbox even if the node is busy, in
                cores.
            reserved_memory: Memory that the node reserves for the sandbox.
            allow: Addresses that the sandbox may connect to, as in `create`. `allow` and
                `allow_dns` replace all earlier rules, and end the sandbox's connections. The new
                rules are in effect when the call returns. To add a rule, call the method `allow`.
            allow_dns: Names that the sandbox may connect to.
            idle_timeout: As in `create`. If it differs, the idle time begins again. "never" removes
                the timeout, and keeps `on_idle` for a later one.
            on_idle: As in `create`.
            start_command: As in `create`. It replaces the earlier one with its check, and starts
                now if the sandbox runs and the command is another one. False ends and removes it.
            ready_check: With `start_command`: as in `create`. Later commands wait for it.
            ready_timeout: With `start_command`: as in `create`.
            stateless: With `start_command`: as in `create`.

        Raises:
            NoCapacityError: The node lacks the resources. Nothing has changed.
            WrongStateError: The sandbox has no network and cannot get one; see `allow`. Or it is
                paused to disk, and so keeps its start command.
        """
        request = make_update(
            {
                "ttl": ttl,
                "labels": labels,
                "cpu": cpu,
                "memory": memory,
                "disk": disk,
                "processes": processes,
                "reserved_cpu": reserved_cpu,
                "reserved_memory": reserved_memory,
                "allow": allow,
                "allow_dns": allow_dns,
                "idle_timeout": idle_timeout,
                "on_idle": on_idle,
                "start_command": start_command,
                "ready_check": ready_check,
                "ready_timeout": ready_timeout,
                "stateless": stateless,
            }
        )
        await self._wait_for_start()
        await update_options(self._reference, request)

    async def pause(self, *, to_disk: bool = False) -> None:
        """Freeze all processes. They keep their memory, and use no CPU time.

        Args:
            to_disk: Checkpoint the processes to disk, so that the sandbox uses no memory and no
                capacity of a node. Its state is then SAVED, and it wakes at the next command or
                file call, on any node. It needs the runtime "gvisor" or "vm"; see
                `SandboxInfo.can_save_memory`.
        """
        await self._wait_for_start()
        await (await sandboxes.pause(self._reference, to_disk=to_disk)).wait()

    async def resume(self) -> None:
        """Continue the processes of a paused sandbox, also of one that is paused to disk."""
        await (await sandboxes.resume(self._reference)).wait(report_refusals())

    async def stop(self) -> None:
        """End all processes. The files stay; `start` starts the sandbox again."""
        await (await sandboxes.stop(self._reference)).wait()

    async def start(self) -> None:
        """Make the sandbox run, and wait until it accepts commands.

        A stopped sandbox starts again with its files, and a paused one is resumed.

        Raises:
            WrongStateError: The sandbox is FAILED, LOST or being deleted.
        """
        await (await sandboxes.start(self._reference)).wait(report_refusals())

    async def restart(self) -> None:
        """Stop the sandbox if it runs, and start it again."""
        await self._wait_for_start()
        await restart_sandbox(self._reference)

    async def fork(
        self, count: int = 1, *, with_memory: bool | None = None, **options: Unpack[SandboxOptions]
    ) -> "list[AsyncSandbox]":
        """Create copies of this sandbox. All accept commands and other calls.

        They have the limits, environment, labels and network access of this one, unless options say
        otherwise.

        As after `create`, the copies may still be starting when this call returns.

        Args:
            count: The number of copies, from 1 to 1,000.
            with_memory: Let the running processes continue in each copy, as for `snapshot`.
            options: As for `create`. With several copies, a `name` gets a numbered suffix: try-1,
                try-2.

        Raises:
            PrismError: One of them cannot be created. No new sandbox remains.
        """
        created = await create_forks(self._reference, count, options, memory=with_memory)
        return [AsyncSandbox(self._connection, sandbox) for sandbox in created]

    async def delete(self) -> None:
        """Delete the sandbox with its files. Does nothing if it does not exist any more."""
        await delete_sandbox(self._connection, self.id)


def reference_of(sandbox: AsyncSandbox) -> SandboxRef:
    """Return the reference with which Prism's own code calls operations on a sandbox."""
    return sandbox._reference
