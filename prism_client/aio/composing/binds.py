"""Copies the writable bind mounts of services into their sandboxes, and their changes back."""

import os
import posixpath
from contextlib import suppress
from functools import partial
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.binds import Bind, is_same_disk, mark_disk
from prism_client.aio.connection import Connection
from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.sandbox import AsyncSandbox
from prism_client.compose.copies import find_unseen_change
from prism_client.compose.model import ComposeError, Project, Service
from prism_client.local_tree import LocalTree
from prism_contract.errors import PrismError, WrongStateError
from prism_contract.threads import run_in_thread


class ServiceBinds:
    """The writable bind mounts of one service.

    Attributes:
        sandbox: The sandbox of the service.
    """

    def __init__(self, connection: Connection, sandbox: pb.Sandbox, service: Service) -> None:
        self.sandbox = AsyncSandbox(connection, sandbox)
        self._connection = connection.to(sandbox)
        self._record = sandbox
        self._service = service
        self._binds: list[tuple[Path, Bind]] = []
        self._written: list[Path] = []

    async def push(self) -> None:
        """Copy the files into the sandbox. As in Docker, a missing source becomes a directory.

        Raises:
            ComposeError: A file cannot be read.
        """
        spec = self._record.spec
        targets = [each.target for each in self._service.files]
        targets += (each.path for each in spec.mounts)
        targets += (each.path for each in spec.volumes)
        targets += (each.path for each in spec.tmpfs)
        await mark_disk(self._connection, self._record.id)
        for each in sorted(self._service.writable_binds, key=lambda it: it.target):
            source = str(each.source)
            try:
                if not await run_in_thread(os.path.lexists, source):
                    await run_in_thread(LocalTree(source).create)
                bind = Bind(self._connection, self._record, source, each.target, targets)
                await bind.resolve_target(self._resolve)
                await bind.push()
            except OSError as error:
                raise ComposeError(f"services.{self._service.name}: {source}: {error}") from None
            self._binds.append((each.source, bind))

    async def _resolve(self, target: str) -> str:
        """Return where a target leads, if the image has a symbolic link there."""
        info = await files.stat(SandboxRef(self._connection, self._record.id), target)
        linked = posixpath.normpath(posixpath.join(posixpath.dirname(target), info.link_target))
        return linked if info.link_target else target

    async def pull(self) -> str | None:
        """Stop the sandbox, and copy its changes back. Return a message if some are missing."""
        # The files of a database are consistent only after it has ended.
        problems = []
        try:
            with suppress(WrongStateError):
                await self.sandbox.stop()
        except PrismError as error:
            problems.append(str(error))
        for source, bind in self._binds:
            try:
                paths = await bind.pull(partial(is_same_disk, self._connection, self._record.id))
                self._written += (source / each for each in paths)
            except (OSError, PrismError) as error:
                problems.append(str(error))
            if conflict := bind.take_conflict():
                problems.append(conflict)
        if not problems:
            return None
        return (
            f"services.{self._service.name}.volumes: not all changes were copied back, so the "
            f"sandbox {self.sandbox.name} is not deleted: {'; '.join(problems)}"
        )

    def find_unseen_change(self, project: Project) -> str | None:
        """After `pull`, return a message if another service has missed one of the changes."""
        return find_unseen_change(project, self._service, self._written)
