"""Copies images into the storage of a node: from registries, archives and commits."""

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path
from typing import Final

from prism_agent.images.cache import ImageCache
from prism_agent.images.disk import DiskLimit
from prism_agent.images.errors import ImageDiskFullError, ImageError, ImageQuotaError
from prism_agent.images.image import OwnedName
from prism_agent.images.layer_rights import LayerRights
from prism_agent.images.pull import Pull, fetch_layer_sizes
from prism_agent.images.skopeo import Activity, Skopeo
from prism_agent.images.storage import ImageEntry, Storage
from prism_agent.storage.file_remover import remove_tree
from prism_common.limits import MIB
from prism_daemon.fairness import SharedSlots

#: Attempts of a pull whose connection breaks. Finished layers are not fetched again.
_ATTEMPTS: Final = 4
#: Transfers at the same time. Others wait: skopeo needs 50 to 100 MB of memory and much CPU time.
#: One project has up to four: its registry, or the reader of an export, can be slow forever.
_TRANSFERS_MAX: Final = 8
#: After this time, a pull asks the registry for the sizes of the layers, to report its progress.
#: Not before: a registry may count that as another pull, and pulls of small images are over then.
_SIZES_AFTER_S: Final = 1.0


class Transfers:
    """Runs skopeo for pulls and imports, within the limits of the disk and of projects.

    Args:
        directory: Directory for drafts.
        skopeo: Copies images.
        storage: The storage.
        cache: Makes room in it.
        limit: The disk space for images.
        rights: Knows which layers a project may use.
        in_use: Returns the digests of the images that sandboxes use.
        group: For tasks beside the copies.
    """

    def __init__(
        self,
        directory: Path,
        skopeo: Skopeo,
        storage: Storage,
        cache: ImageCache,
        limit: DiskLimit,
        rights: LayerRights,
        in_use: Callable[[], Collection[str]],
        group: asyncio.TaskGroup,
    ) -> None:
        self._directory = directory
        self._skopeo = skopeo
        self._storage = storage
        self._cache = cache
        self._limit = limit
        self._rights = rights
        self._in_use = in_use
        self._group = group
        #: The transfers in progress.
        self.running: set[Pull] = set()
        #: Each transfer needs one; so does each export.
        self.slots = SharedSlots(_TRANSFERS_MAX)

    @contextlib.asynccontextmanager
    async def draft(self, reference: str) -> AsyncIterator[tuple[Path, Callable[[int], None]]]:
        """Return a directory for the new layers of an image, and a function that checks their size.

        The function raises an ImageDiskFullError if the disk has no space for this many bytes. The
        directory is removed at the end.
        """
        name, kept_bytes = str(OwnedName.parse(reference)), self._cache.kept_bytes()
        path = Path(tempfile.mkdtemp(dir=self._directory))
        try:
            yield path, lambda size: self._limit.check(name, kept_bytes + size)
        finally:
            # It can have millions of files.
            removal = asyncio.to_thread(remove_tree, path, ignore_errors=True)
            await asyncio.shield(removal)

    async def copy(
        self, pull: Pull, source: str, plain_http: bool = False, *, is_trusted: bool = False
    ) -> ImageEntry:
        """Copy an image into the storage, and return its entry.

        Args:
            pull: Has the reference for the image, which gets it after all checks.
            source: The image, as skopeo names it.
            plain_http: Whether the registry may use HTTP.
            is_trusted: Whether the image may have all its layers that this node has, because not a
                user says which ones these are.

        Raises:
            ImageError: The image cannot be used; `code` is the reason.
        """
        is_pull = source.startswith("docker:")
        async with self.slots.turn(pull.name.owner):
            self.running.add(pull)
            sizes = self._group.create_task(self._find_sizes(pull, source, plain_http))
            known = set(self._storage.images())
            try:
                with self._rights.transfer(pull.name, is_pull=is_pull) as transfer:
                    await self._store_copy(pull, source, plain_http)
                    entry = self._storage.find(pull.new_name)
                    if entry and not is_trusted and not self._rights.covers(transfer, entry):
                        await self._copy_again(pull, source, plain_http)
                        entry = self._storage.find(pull.new_name)
                if entry:
                    self._storage.load(entry, str(pull.name))  # checks it
                    # A small image can arrive before anyone has looked at its size.
                    if entry.id not in known:
                        self._limit.check_size(str(pull.name), self._cache.kept_bytes())
                    self._check_quota(pull, entry)
                    await asyncio.to_thread(self._storage.rename, pull.new_name, pull.name)
            except BaseException:
                await self._discard(pull.new_name, known)
                raise
            finally:
                self.running.discard(pull)
                sizes.cancel()
                await asyncio.wait([sizes])  # its process needs memory until it has ended
        entry = self._storage.find(pull.name)
        if entry is None or entry.id in self._cache.leaving:
            raise ImageError(f"image {pull.name}: it was removed during the pull: try again")
        return entry

    def _check_quota(self, pull: Pull, entry: ImageEntry) -> None:
        """Check that the quota of a project has room for an image that it does not have yet.

        Raises:
            ImageQuotaError: It has not.
        """
        size_bytes = self._storage.used_bytes([entry.id])
        if 0 < pull.size_bytes_max < size_bytes and not entry.names_of(pull.name.owner):
            raise ImageQuotaError(
                f"image {pull.name}: it needs {size_bytes / MIB:.0f} MiB, and the quota of the "
                f"project for images has {pull.size_bytes_max / MIB:.0f} MiB left"
            )

    async def _copy_again(self, pull: Pull, source: str, plain_http: bool) -> None:
        """Copy an image with all its layers, also with those that this node has.

        This fails if the source does not have them.
        """
        async with self.draft(pull.name.reference) as (draft, _):
            target = f"dir:{draft}/image"
            await self._copy_with_retries(pull, source, target, plain_http)
            await self._store_copy(pull, target)

    async def _store_copy(self, pull: Pull, source: str, plain_http: bool = False) -> None:
        target = f"containers-storage:{pull.new_name.stored}"
        await self._copy_with_retries(pull, source, target, plain_http)

    async def _copy_with_retries(
        self, pull: Pull, source: str, target: str, plain_http: bool
    ) -> None:
        kept_bytes = self._cache.kept_bytes()

        def watch(activity: Activity) -> None:
            pull.written_bytes = activity.written_bytes
            written_bytes = sum(each.written_bytes for each in self.running)
            self._limit.check(str(pull.name), kept_bytes + written_bytes)
            pull.report(activity.downloaded_bytes)

        for attempt in range(1, _ATTEMPTS + 1):
            pull.present = {each.compressed_digest for each in self._storage.layers().values()}
            try:
                async with self._cache.writer():
                    await self._skopeo.copy(
                        source, target, pull.name, plain_http=plain_http, watch=watch
                    )
                return
            except ImageError as error:
                if error.retry_after_s is None or attempt == _ATTEMPTS:
                    raise
                is_full = isinstance(error, ImageDiskFullError)
                # The size of the rest is unknown: assume that it is as large as this part.
                if is_full and not await self._cache.make_room(2 * pull.written_bytes + 1):
                    raise
                await asyncio.sleep(error.retry_after_s)

    async def _discard(self, name: OwnedName, known: Collection[str]) -> None:
        """Remove an image that was copied, but may not be used.

        Args:
            name: Its name during the copy.
            known: Ids of the images from before the copy, which stay.
        """
        entry = self._storage.find(name) or self._find_nameless(known)
        if entry is None:
            return
        if entry.id in known or set(entry.names or ()) - {name.stored}:
            await asyncio.to_thread(self._storage.remove_names, [name])
        elif f"sha256:{entry.id}" not in self._in_use():
            await self._cache.delete(entry.id)

    def _find_nameless(self, known: Collection[str]) -> ImageEntry | None:
        """Return a new image without a name; None if it can belong to another transfer.

        skopeo names an image after it has stored it, and may have been killed before that.
        """
        if len(self.running) > 1:
            return None
        images = self._storage.images().values()
        return next((each for each in images if each.id not in known and not each.names), None)

    async def _find_sizes(self, pull: Pull, source: str, plain_http: bool) -> None:
        """Find out how much there is to download. Archives are on this node already."""
        if not source.startswith("docker://"):
            return
        await asyncio.sleep(_SIZES_AFTER_S)
        # Without the sizes, there is no total. The copy itself reports errors.
        with contextlib.suppress(ImageError, OSError, ValueError):
            pull.sizes = await fetch_layer_sizes(
                self._skopeo, source, pull.name.owner, plain_http=plain_http
            )
