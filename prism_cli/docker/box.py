"""The sandbox of a container: created when it is first needed, and stopped with the command."""

import asyncio
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import IO, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.settings import ContainerSettings
from prism_cli.docker.tar import read_tar
from prism_client.aio.binds import Bind, UncopiedError, is_same_disk, mark_disk
from prism_client.aio.connection import Connection
from prism_client.aio.copying import CopyError, run_copy
from prism_client.aio.operations import commands, files, sandboxes
from prism_client.aio.operations.lifecycle import delete_sandbox, start_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.aio.streams.execs import ExecStream, OnGap
from prism_client.aio.watching import READY, wait_until
from prism_client.errors import ClientError
from prism_contract.errors import NotFoundError, PrismError, SandboxRestoredError, WrongStateError

#: How long a container waits for capacity in the cluster. Docker's clients wait without a limit.
_START_TIMEOUT_S: Final = 3600.0
#: Maximum number of symbolic links that are followed in one path, as in the kernel.
_LINKS_MAX: Final = 40
#: Attempts to copy bind mounts for a command. Other programs can remove files during each.
_COPIES_MAX: Final = 3
_STOPPED: Final = pb.SANDBOX_STATE_STOPPED

#: The target of a mount, and a path in it. Without a path, the error's text takes its place.
_Place = tuple[str, str]
#: Error messages, each with the places that it is about.
_Problems = dict[str, set[_Place]]


def link_target(info: pb.FileInfo) -> str:
    """Return the target of a symbolic link as an absolute path; empty for other files."""
    target = posixpath.join(posixpath.dirname(info.path), info.link_target)
    return posixpath.normpath(target) if info.link_target else ""


class Box:
    """A sandbox with its bind mounts. The container serializes all calls that change it.

    Attributes:
        connection: The connection to its region.
        sandbox: The sandbox as it was created.
        reference: For operations whose report of a recovery goes to a client of Docker.
        handle: The SDK object for the sandbox.
        targets: The paths of all its mounts.
        disk_bytes: The disk usage of its own files at the end of its last run.
    """

    def __init__(
        self, connection: Connection, sandbox: pb.Sandbox, settings: ContainerSettings
    ) -> None:
        mounts = settings.mounts
        self._groups = settings.groups
        self.connection = connection.to(sandbox)
        self.sandbox = sandbox
        self.reference = SandboxRef(self.connection, sandbox.id)
        self.handle = AsyncSandbox(connection, sandbox)
        self.targets = targets = [each.target for each in mounts]
        self._binds = [
            (each, Bind(self.connection, sandbox, each.source, each.target, targets))
            for each in mounts
            if each.kind == "bind"
        ]
        self._copying = asyncio.Lock()
        #: The lasting problems of the last copies for a command, which that command has reported.
        self._reported_pushes: set[_Place] = set()
        self._reported_pulls: set[_Place] = set()
        self._is_awake = True
        self.disk_bytes = 0

    @classmethod
    async def create(
        cls,
        connection: Connection,
        request: pb.CreateSandboxRequest,
        settings: ContainerSettings,
        fill: Callable[["Box"], Awaitable[None]],
    ) -> "Box":
        """Create the sandbox with the files of its mounts. If a step fails, delete the sandbox.

        `fill` can add files, before any mount becomes read-only.
        """
        box = cls(*await start_sandbox(connection, request, _START_TIMEOUT_S), settings)
        try:
            await fill(box)
            await box._prepare(settings)
        except BaseException:
            with suppress(PrismError):
                await box.delete()
            raise
        return box

    async def _prepare(self, settings: ContainerSettings) -> None:
        for _, bind in self._binds:
            await bind.resolve_target(self._resolve)
        for problem in await self.push():
            raise ClientError(problem)
        directory = settings.config["WorkingDir"]
        if settings.makes_directory and not await self.handle.files.exists(directory):
            await self.handle.files.make_directory(directory)
        for tmpfs in settings.spec.tmpfs:
            await self._resolve(tmpfs.path)
        if settings.spec.seal or any(each.seal for each in settings.spec.mounts):
            self._binds = [each for each in self._binds if not each[0].is_read_only]
            # A sealed root and sealed mounts become read-only at the second start.
            await self.handle.restart()

    async def _resolve(self, target: str) -> str:
        """Return where a target, which can be a link, leads, and add that path to `targets`."""
        with suppress(NotFoundError):
            target = (await self.follow(target)).path
        if target not in self.targets:
            self.targets.append(target)
        return target

    async def start_exec(self, start: pb.ExecStart) -> ExecStream:
        """Start a command, and return its stream."""
        start.groups[:] = self._groups
        on_gap = OnGap.MARK if start.HasField("terminal") else OnGap.MARK_AND_FAIL
        return await commands.open_stream(self.reference, start, on_gap=on_gap)

    async def follow(self, path: str) -> pb.FileInfo:
        """Return a file or, if it is a symbolic link, the file to which it leads."""
        for _ in range(_LINKS_MAX):
            info = await files.stat(self.reference, path)
            if info.type != pb.FILE_TYPE_SYMLINK:
                break
            path = link_target(info)
        return info

    async def real_path(self, path: str) -> str:
        """Return a path without symbolic links, or the same path if it leads nowhere."""
        real = "/"
        names = [it for it in path.split("/") if it]
        links = 0
        while names:
            child = posixpath.normpath(posixpath.join(real, names.pop(0)))
            try:
                info = await files.stat(self.reference, child)
            except PrismError as error:
                if isinstance(error, NotFoundError) or error.reason.startswith("FILE_"):
                    return path
                raise
            if info.type != pb.FILE_TYPE_SYMLINK:
                real = child
                continue
            links += 1
            if links > _LINKS_MAX:
                return path
            real = "/" if info.link_target.startswith("/") else real
            names[:0] = [it for it in info.link_target.split("/") if it]
        return real

    async def read_archive(self, path: str, name: str) -> AsyncIterator[bytes]:
        """Yield a tar archive of `path` under `name`, or of its contents if `name` is empty."""
        async for part in files.read_archive(self.reference, path, name):
            if part.is_damaged or not all(each.is_warning for each in part.problems):
                why = "; ".join(each.message for each in part.problems)
                raise ClientError(f"{path} cannot be read completely: {why}")
            yield part.data

    async def write_archive(self, file: IO[bytes], directory: str, owner: str) -> None:
        """Write the files of a tar archive into a directory. Without an owner, they keep theirs."""
        result = await run_copy(
            self.connection,
            lambda it: it.upload_parts(
                lambda: read_tar(file), self.sandbox.id, directory, owner=owner
            ),
            keep_owners=not owner,
        )
        if result.failed:
            raise CopyError(result)

    async def wake(self) -> None:
        """Let a sandbox that was stopped accept commands and files again."""
        if self._is_awake:
            return
        sandbox = await sandboxes.get(self.reference)
        if sandbox.has_saved_memory:
            sandbox = (await sandboxes.resume(self.reference)).record
        elif sandbox.state == pb.SANDBOX_STATE_STOPPING:
            sandbox = await wait_until(self.connection, sandbox, _STOPPED)
        if sandbox.state == _STOPPED:
            sandbox = (await sandboxes.start(self.reference)).record
        await wait_until(self.connection, sandbox, READY, (_STOPPED,), timeout_s=_START_TIMEOUT_S)
        self._is_awake = True

    async def stop(self) -> None:
        """End all processes, and free the memory. The files stay."""
        self._is_awake = False
        # The sandbox may have ended already. `wake` reports it if a restart is impossible.
        with suppress(PrismError):
            try:
                sandbox = (await sandboxes.stop(self.reference, grace_period_s=0.001)).record
            except WrongStateError:
                sandbox = await sandboxes.get(self.reference)
            if sandbox.state == pb.SANDBOX_STATE_STOPPING:
                # A sandbox that is preempted is QUEUED afterwards.
                await wait_until(
                    self.connection,
                    sandbox,
                    _STOPPED,
                    is_enough=lambda it: it.state != sandbox.state,
                )

    async def measure(self) -> None:
        """Set `disk_bytes`. The cluster measures only sandboxes that run."""
        with suppress(PrismError):
            sandbox = await sandboxes.get(self.reference, with_usage=True)
            self.disk_bytes = sandbox.usage.disk_bytes

    async def delete(self) -> None:
        """Delete the sandbox."""
        await delete_sandbox(self.connection, self.sandbox.id)

    async def _is_same_disk(self) -> bool:
        return await is_same_disk(self.connection, self.sandbox.id)

    def take_conflicts(self) -> list[str]:
        """Return messages about the files that both sides have changed since the last call."""
        return [conflict for _, bind in self._binds if (conflict := bind.take_conflict())]

    async def push(self) -> _Problems:
        """Copy local changes of the bind mounts to the sandbox. Return the error messages.

        Raises:
            SandboxRestoredError: The cluster reports a loss only once, so a client must get it.
        """
        problems = {}
        async with self._copying:
            if self._binds and not await self._is_same_disk():
                for _, bind in self._binds:
                    bind.forget()
                await mark_disk(self.connection, self.sandbox.id)
            for mount, bind in self._binds:
                try:
                    await bind.push()
                except SandboxRestoredError:
                    raise
                except (OSError, PrismError) as error:
                    text = f"not all files of {mount.source} are in {mount.target}: {error}"
                    problems[text] = _places(mount.target, error)
        return problems

    async def pull(self) -> _Problems:
        """Copy the sandbox's changes in bind mounts to this machine. Fails like `push`."""
        problems = {}
        async with self._copying:
            for mount, bind in self._binds:
                try:
                    await bind.pull(self._is_same_disk)
                except SandboxRestoredError:
                    raise
                except (OSError, PrismError) as error:
                    text = f"not all changes in {mount.target} are in {mount.source}: {error}"
                    problems[text] = _places(mount.target, error)
        return problems

    async def push_mounts_before_command(self) -> None:
        """Like `push`, so that a command does not run with outdated files unnoticed.

        Raises:
            ClientError: There is a lasting problem that no command has reported.
        """
        if problems := await _new_problems(self.push, self._reported_pushes):
            raise ClientError("; ".join(problems))

    async def pull_mounts_after_exec(self) -> list[str]:
        """Like `pull`. Return only the lasting problems and conflicts that no exec has reported."""
        return [*await _new_problems(self.pull, self._reported_pulls), *self.take_conflicts()]

    async def pull_mounts_at_exit(self) -> list[str]:
        """Like `pull`, at the end of a run. The messages include the unreported conflicts."""
        return [*await self._pull_with_retry(), *self.take_conflicts()]

    async def _pull_with_retry(self) -> list[str]:
        """Like `pull`. After a failure, stop the sandbox and retry."""
        losses = []
        try:
            if not await self.pull():
                return []
        except SandboxRestoredError as loss:
            losses.append(loss.message)
        await self.stop()
        try:
            return [*losses, *await self.pull()]
        except SandboxRestoredError as loss:
            return [*losses, loss.message]


def _places(target: str, error: OSError | PrismError) -> set[_Place]:
    paths = error.paths if isinstance(error, UncopiedError) else {str(error)}
    return {(target, path) for path in paths}


async def _new_problems(
    copy: Callable[[], Awaitable[_Problems]], reported: set[_Place]
) -> list[str]:
    """Copy, and return the messages about places that fail in each attempt. Update `reported`.

    A place is reported once: otherwise one file that cannot be copied would fail all commands.
    """
    problems = await copy()
    lasting = set[_Place]().union(*problems.values())
    for _ in range(_COPIES_MAX - 1):
        if lasting - reported:
            problems = await copy()
            lasting &= set[_Place]().union(*problems.values())
    new = lasting - reported
    reported &= lasting
    reported |= new
    return [text for text, places in problems.items() if places & new]
