"""Keeps the images of a node within their disk space: removes old ones, and what pulls left."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Collection
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from prism_agent.images.disk import DiskLimit
from prism_agent.images.errors import ImageDiskFullError, ImageError
from prism_agent.images.skopeo import Skopeo
from prism_agent.images.storage import Storage
from prism_agent.storage.directory import sync_path
from prism_agent.storage.journal import boot_id
from prism_common.image_names import BUILD_CACHE
from prism_daemon.files import write_atomically

logger = logging.getLogger(__name__)

#: How long the finished layers of an interrupted pull are kept for the next one.
_KEEP_UNUSED: Final = timedelta(days=1)
#: Time between two writes of the same image's last use. Thousands of sandboxes can start with it.
_WRITE_EVERY_S: Final = 60.0
_NEVER: Final = datetime.fromtimestamp(0, UTC)


class LastUses:
    """The time of the last use of each image: the modification time of a file.

    The file exists only after all files of the image were synced to the disk. After a crash of the
    machine, the files of other images may be empty. Its lines are the local references: those that
    the image got by an import, a commit or a build. If that happened in another region, its name
    follows after a space.

    Args:
        directory: An existing directory for the files.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._times = {path.name: path.stat().st_mtime for path in directory.iterdir()}
        self._written = dict(self._times)
        #: The lines of the files that were read, by image. Each heartbeat needs them.
        self._origins: dict[str, dict[str, str]] = {}

    def get(self, image_id: str) -> float:
        """Return the wall clock time of the last use in seconds; 0 if there was none."""
        return self._times.get(image_id, 0.0)

    def touch(self, image_id: str) -> None:
        """Record that an image is used now."""
        now = self._times[image_id] = time.time()
        if image_id in self._written and now - self._written[image_id] > _WRITE_EVERY_S:
            self._written[image_id] = now
            with contextlib.suppress(OSError):
                os.utime(self._directory / image_id, (now, now))

    def is_synced(self, image_id: str) -> bool:
        """Return whether the image's files survive a crash of the machine."""
        return image_id in self._written

    def mark_synced(self, image_id: str) -> None:
        """Record that all files of an image were synced."""
        (self._directory / image_id).touch(mode=0o600)
        self._written[image_id] = time.time()

    def add_local(self, image_id: str, name: str, origin: str = "") -> None:
        """Record that a synced image got a reference in a cluster, and not from a registry."""
        if self.origin(image_id, name) != origin:
            with (self._directory / image_id).open("a", encoding="utf-8") as file:
                file.write(f"{name} {origin}\n")
            self._origins[image_id][name] = origin

    def is_local(self, image_id: str, name: str) -> bool:
        """Return whether an image got a reference in a cluster, and not from a registry."""
        return self.origin(image_id, name) is not None

    def origin(self, image_id: str, name: str) -> str | None:
        """Return the region in which an image got a reference; empty: this one; None: none."""
        if image_id not in self._origins:
            lines = []
            with contextlib.suppress(FileNotFoundError):
                lines = (self._directory / image_id).read_text(encoding="utf-8").splitlines()
            self._origins[image_id] = dict(line.partition(" ")[::2] for line in lines)
        return self._origins[image_id].get(name)

    def remove(self, image_id: str) -> None:
        """Forget an image."""
        (self._directory / image_id).unlink(missing_ok=True)
        self._times.pop(image_id, None)
        self._written.pop(image_id, None)
        self._origins.pop(image_id, None)


class ImageCache:
    """Removes images and layers from the storage.

    Args:
        directory: Existing directory for the times of the last uses.
        skopeo: Removes images.
        storage: The storage.
        limit: The disk space for images.
        in_use: Returns the digests of the images that must not be removed.
    """

    def __init__(
        self,
        directory: Path,
        skopeo: Skopeo,
        storage: Storage,
        limit: DiskLimit,
        in_use: Callable[[], Collection[str]],
    ) -> None:
        (directory / "used").mkdir(mode=0o700, exist_ok=True)
        self.uses = LastUses(directory / "used")
        #: Ids of images that are being removed.
        self.leaving: set[str] = set()
        self._boot_file = directory / "boot"
        self._skopeo = skopeo
        self._storage = storage
        self._limit = limit
        self._in_use = in_use
        #: Number of skopeo processes that use the storage. A sweep needs it to be 0.
        self._writers = 0
        #: Held by a sweep, and briefly by each new writer.
        self._lock = asyncio.Lock()
        #: What the next sweep removes: unused layers from before this time.
        self._sweep_before: datetime | None = None

    async def recover(self) -> None:
        """Remove what an earlier agent process has left unfinished.

        After a crash of the machine, files can be empty that were not synced before.
        """
        boot, keep_since = boot_id(), datetime.now(UTC) - _KEEP_UNUSED
        if not self._boot_file.exists() or self._boot_file.read_text(encoding="ascii") != boot:
            keep_since = datetime.now(UTC)
            for image_id in self._storage.images():
                if not self.uses.is_synced(image_id):
                    await self.delete(image_id)
        await asyncio.to_thread(self._storage.sweep, keep_since)
        write_atomically(self._boot_file, boot.encode(), durable=False)

    @contextlib.asynccontextmanager
    async def writer(self) -> AsyncIterator[None]:
        """Use the storage for a skopeo process that writes. Afterwards, remove what it left."""
        async with self._lock:
            self._writers += 1
        try:
            yield
        except BaseException as error:
            # The next attempt needs finished layers only if it can succeed.
            permanent = isinstance(error, ImageDiskFullError) or (
                isinstance(error, ImageError) and error.retry_after_s is None
            )
            before = datetime.now(UTC) if permanent else _NEVER
            self._sweep_before = max(before, self._sweep_before or _NEVER)
            raise
        finally:
            self._writers -= 1
            self._storage.refresh()
            if self._sweep_before is not None:
                await self._sweep()

    async def _sweep(self) -> None:
        async with self._lock:
            before = self._sweep_before
            if self._writers == 0 and before is not None:
                self._sweep_before = None
                await asyncio.to_thread(self._storage.sweep, before)

    def kept_bytes(self) -> int:
        """Return the disk space of the images that cannot be removed now."""
        return self._storage.used_bytes(self._needed())

    def _needed(self) -> set[str]:
        """Return the ids of the images that somebody uses, or that no registry has."""
        return {each.removeprefix("sha256:") for each in self._in_use()} | {
            entry.id
            for entry in self._storage.images().values()
            for name in entry.names_of()
            if not name.name.startswith(f"{BUILD_CACHE}:")
            and self.uses.is_local(entry.id, name.reference)
        }

    async def sync(self, image_id: str) -> None:
        """Write the files of a new image to the disk, so that they survive a crash of the machine.

        Raises:
            OSError: The disk has failed.
        """
        if not self.uses.is_synced(image_id):
            await asyncio.to_thread(sync_path, self._skopeo.storage)
            self.uses.mark_synced(image_id)

    @contextlib.asynccontextmanager
    async def writing_early(self) -> AsyncIterator[None]:
        """Write new files to the disk during the block, so that less is left for `sync`."""
        loop = asyncio.get_running_loop()
        writing = loop.run_in_executor(None, sync_path, self._skopeo.storage)
        try:
            yield
        finally:
            # `sync` reports an error of the disk.
            await asyncio.wait([writing])
            writing.exception()

    async def make_room(self, free_bytes: int = 0) -> bool:
        """Remove unused images until the others fit in their disk space.

        Images that were committed, built or imported stay, because no registry has them.

        Args:
            free_bytes: Remove images of this size in any case, because the disk is full.

        Returns:
            Whether it has removed an image.
        """
        removed, freed_bytes = False, 0
        while freed_bytes < free_bytes or self._is_too_large():
            unused = self._storage.images().keys() - self._needed() - self.leaving
            if not unused:
                break
            oldest = min(unused, key=lambda each: (self.uses.get(each), each))
            logger.info("removing an unused image", extra={"image": oldest})
            size_bytes = self._storage.used_bytes([oldest])
            await self.delete(oldest)
            removed, freed_bytes = True, freed_bytes + size_bytes
        return removed

    def _is_too_large(self) -> bool:
        images = self._storage.images().keys() - self.leaving
        return self._storage.used_bytes(images) > self._limit.size_bytes

    async def delete(self, image_id: str) -> None:
        """Remove an image that nobody uses.

        Raises:
            ImageError: It cannot be removed.
        """
        self.leaving.add(image_id)
        try:
            async with self.writer():
                await self._skopeo.delete(image_id)
            self.uses.remove(image_id)
        finally:
            self.leaving.discard(image_id)
