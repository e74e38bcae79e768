"""Anonymous volumes: directories on the disk of a sandbox, which a later container can take over.

Compose recreates a service in three steps: it creates a container that names the volumes of the old
container, removes the old container, and starts the new one. Between the last two steps, the files
are stored on this machine.
"""

import asyncio
import os
import posixpath
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack
from typing import IO

from prism_cli.docker.box import Box
from prism_cli.docker.http import DockerError
from prism_cli.docker.tar import read_tar, rewrite, spooled
from prism_client.aio.copying import CopyError, run_copy
from prism_contract.errors import PrismError
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.threads import run_in_thread


class AnonymousVolume:
    """A volume that exists as long as a container uses it.

    Attributes:
        users: The ids of the containers that mount the volume.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.create_ns = time.time_ns()
        self.users: set[str] = set()
        #: The sandbox and the path of each container that has received the files. The last entry
        #: has the current files.
        self._locations: dict[str, tuple[Box, str]] = {}
        #: An archive of the files, while no sandbox holds them.
        self._archive: IO[bytes] | None = None
        self._lock = asyncio.Lock()

    @property
    def has_files(self) -> bool:
        """Whether a container has used the volume. If not, it starts with the image's files."""
        return bool(self._locations or self._archive)

    async def copy_to(self, box: Box, path: str) -> None:
        """Copy the files into a new sandbox. The source stays valid until `settle` is called."""
        async with self._lock:
            if not self.has_files:
                return
            parent, name = posixpath.split((await box.follow(path)).path)
            async with AsyncExitStack() as stack:
                saved = None if self._locations else self._archive
                file = saved or stack.enter_context(await self._read())
                # The old container may not have had these mounts.
                if hidden := _mounts_below(box, path):
                    file = await stack.enter_async_context(
                        spooled(_exclude_paths(_chunks(file), hidden))
                    )
                result = await run_copy(
                    box.connection,
                    lambda it: it.upload_parts(
                        lambda: read_tar(file), box.sandbox.id, parent, name
                    ),
                    keep_owners=True,
                )
            if result.failed:
                raise CopyError(result)

    async def settle(self, user: str, box: Box, path: str) -> None:
        """Record that the sandbox of a container has the files from now on."""
        async with self._lock:
            self._locations[user] = box, path
            self.close()

    async def save(self, user: str) -> None:
        """Download the files before a container is removed, if another container needs them.

        Raises:
            DockerError: The files cannot be read, so the container must not be removed.
        """
        async with self._lock:
            if list(self._locations) == [user] and self.users != {user}:
                archive = await self._read()
                self.close()
                self._archive = archive

    def leave(self, user: str) -> None:
        """Forget a container that was removed."""
        self.users.discard(user)
        self._locations.pop(user, None)
        if not self.users:
            self.close()

    def close(self) -> None:
        """Delete the files that are on this machine."""
        if self._archive is not None:
            self._archive.close()
            self._archive = None

    async def _read(self) -> IO[bytes]:
        box, path = next(reversed(self._locations.values()))
        hidden = _mounts_below(box, path)
        try:
            with ExitStack() as stack:
                file = stack.enter_context(tempfile.TemporaryFile())
                async for data in _exclude_paths(box.read_archive(path, "volume"), hidden):
                    file.write(data)
                    # The factor of 2 leaves space for the tar headers.
                    if file.tell() > 2 * box.sandbox.spec.limits.disk_bytes:
                        raise DockerError(500, "it is larger than the disk of its sandbox")
                file.flush()
                stack.pop_all()
        except (OSError, PrismError) as error:
            raise DockerError(
                500,
                f"the volume at {path} cannot be copied for the new container: {error}; to give up "
                "its files, remove the new container first",
            ) from None
        return file


def _mounts_below(box: Box, path: str) -> tuple[bytes, ...]:
    """Return the paths in the archive of a volume that belong to other mounts of a sandbox."""
    below = (each.removeprefix(path) for each in box.targets if each.startswith(f"{path}/"))
    return tuple(os.fsencode(f"volume{each}/") for each in below)


def _exclude_paths(archive: AsyncIterator[bytes], paths: tuple[bytes, ...]) -> AsyncIterator[bytes]:
    return rewrite(archive, lambda entry: not (entry.path + b"/").startswith(paths))


async def _chunks(file: IO[bytes]) -> AsyncIterator[bytes]:
    file.seek(0)
    while data := await run_in_thread(file.read, CHUNK_BYTES_MAX):
        yield data
