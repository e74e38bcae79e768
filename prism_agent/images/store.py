"""The images on this node: pulls them when sandboxes need them, and removes old ones."""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final, Self

from prism_agent.images import skopeo
from prism_agent.images.archive import open_archive, read_archive
from prism_agent.images.cache import ImageCache
from prism_agent.images.commits.layer_archive import NewLayer
from prism_agent.images.commits.layout import add_layer, write_layout
from prism_agent.images.credentials import Credentials
from prism_agent.images.disk import DiskLimit
from prism_agent.images.errors import ImageError, ImageUnusableError
from prism_agent.images.image import Image, OwnedName, StoredImage
from prism_agent.images.layer_rights import LayerRights
from prism_agent.images.pull import Pull, PullProgress
from prism_agent.images.registries import is_loopback
from prism_agent.images.settings import ImageSettings
from prism_agent.images.skopeo import Skopeo
from prism_agent.images.storage import ImageEntry, Storage
from prism_agent.images.transfers import Transfers
from prism_agent.images.worker.process import WorkerTurns
from prism_agent.linux.mounts import unmount_below
from prism_common.errors import InvalidArgumentError, NotFoundError, PrismError, WrongStateError
from prism_common.image_names import BUILD_CACHE, SHARED, add_owner, parse_image, split_owner

logger = logging.getLogger(__name__)

#: Name of the new layer in the directory of `ImageStore.draft`.
LAYER: Final = "layer"


# The method `list` hides the type in the class.
_StoredImages = list[StoredImage]
_References = list[str]


class ImageStore:
    """The container images of this node. Pulls work within an `async with` block.

    Images have names for each project (`OwnedName`). All projects share the files of equal layers.

    Args:
        directory: Directory for the images; created if necessary.
        settings: The settings.
        in_use: Returns the digests of the images that sandboxes use. They are never removed.
    """

    def __init__(
        self,
        directory: Path,
        settings: ImageSettings,
        in_use: Callable[[], Collection[str]] = tuple,
    ) -> None:
        #: Why this node can only use the image `host`; empty if it can use others.
        self.problem = skopeo.problem()
        self._directory = directory
        self.settings = settings
        self._in_use = in_use
        self._group = asyncio.TaskGroup()
        self._exit = contextlib.AsyncExitStack()
        #: Running pulls, by reference. An image stays here until each caller has received it.
        self._pulls: dict[OwnedName, Pull] = {}
        #: Digests of the images that are being exported, pushed, or extended by a commit.
        self._read: list[str] = []
        directory.mkdir(mode=0o700, exist_ok=True)
        self._limit = DiskLimit(directory, settings.disk_bytes)
        #: The credentials for registries, to which the session adds those of the cluster.
        self.credentials = Credentials(settings.credentials)
        self.skopeo = Skopeo(directory, self.credentials, settings.registries)
        #: The files of the images.
        self.storage = Storage(self.skopeo.storage)
        self._cache = ImageCache(directory, self.skopeo, self.storage, self._limit, self._used)
        self._rights = LayerRights(directory, self.storage, self._cache.uses.is_local)
        #: For code that reads what users send.
        self.workers = WorkerTurns()
        self._transfers = Transfers(
            directory / "tmp", self.skopeo, self.storage, self._cache, self._limit, self._rights,
            in_use, self._group,
        )  # fmt: skip
        #: Called when an image got a reference that no registry has.
        self.on_local: Callable[[], None] = lambda: None

    async def __aenter__(self) -> Self:
        """Remove what an earlier agent process has left unfinished."""
        try:
            self.storage.refresh()
        except ImageError as error:
            self.problem = error.message
        if not self.problem:
            try:
                await self._exit.enter_async_context(self.skopeo.network)
            except OSError as error:
                self.problem = f"skopeo cannot have a network of its own: {error}"
        if not self.problem:
            await asyncio.to_thread(self.skopeo.prepare)
            await self._cache.recover()
        await self._group.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Cancel all pulls."""
        for pull in self._pulls.values():
            pull.cancel()
        await self._group.__aexit__(None, None, None)
        await self._exit.aclose()
        # A skopeo process that was killed can have left some.
        await asyncio.to_thread(unmount_below, self._directory)

    def _used(self) -> set[str]:
        """Return the digests of images that sandboxes use, or that a caller is about to get."""
        pulls = {*self._pulls.values(), *self._transfers.running}
        names = [name for pull in pulls for name in (pull.name, pull.new_name)]
        entries = (self.storage.find(name) for name in names)
        return {*self._in_use(), *self._read, *(f"sha256:{entry.id}" for entry in entries if entry)}

    def find(self, reference: str) -> Image | None:
        """Return an image that a project has on this node, or that all projects share.

        Args:
            reference: A reference as Docker reads it, or the digest of an image (sha256:…), with
                its owner.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image is damaged.
        """
        name = OwnedName.parse(reference)
        return self._load(self._search(name), name)

    def get(self, reference: str) -> StoredImage | None:
        """Return what is known about the image of `find`. This does not count as a use of it."""
        entry = self._search(OwnedName.parse(reference))
        return self._describe(entry) if entry else None

    def _search(self, name: OwnedName) -> ImageEntry | None:
        return self.storage.find(name) or self.storage.find(name._replace(owner=SHARED))

    def load(self, digest: str, owner: str = "") -> Image | None:
        """Return the image of a sandbox or snapshot, also if it has lost its references.

        Args:
            digest: Its digest, which does not come from a user.
            owner: Project whose reference of the image is returned in it.

        Raises:
            ImageError: The image is damaged.
        """
        entry = self.storage.images().get(digest.removeprefix("sha256:"))
        return self._load(entry, OwnedName(owner, digest))

    def _load(self, entry: ImageEntry | None, name: OwnedName) -> Image | None:
        if entry is None or entry.id in self._cache.leaving:
            return None
        if name.is_digest:
            name = next(iter(entry.names_of(name.owner) or entry.names_of(SHARED)), name)
        image = self.storage.load(entry, str(name))
        self._cache.uses.touch(entry.id)
        return image

    async def pull(
        self,
        reference: str,
        on_progress: Callable[[PullProgress], None] = lambda _: None,
        *,
        is_copy: bool = False,
        size_bytes_max: int = 0,
    ) -> Image:
        """Fetch an image from its registry; parts that are on this node are not fetched again.

        Simultaneous pulls of one reference share one transfer. A cancelled pull ends when nobody
        else waits for it.

        Args:
            reference: A reference as Docker reads it, with its owner.
            on_progress: Called when the progress changes, at most ten times a second.
            is_copy: Whether the agent itself gets a copy of an image of the cluster.
            size_bytes_max: What the quota of the project leaves for a new image; 0: no limit.

        Raises:
            InvalidArgumentError: The reference is invalid.
            ImageError: The image cannot be used; `code` is the reason.
        """
        key = OwnedName.parse(reference)
        self._check_usable(str(key))
        if key.is_digest:
            raise NotFoundError(
                f"image {key} is not on this node, and a digest does not say which registry has "
                "it: use NAME@sha256:…",
                reason="IMAGE_NOT_FOUND",
            )
        name = parse_image(str(key))
        if name.registry.startswith("["):
            raise InvalidArgumentError(
                f"image {name}: skopeo does not support IPv6 addresses: use the registry's host "
                "name",
                field="image",
            )
        if not is_copy:
            self.settings.check_allowed(name)
        pull = self._pulls.get(key)
        if pull is None:
            pull = self._pulls[key] = Pull(key, size_bytes_max)
            plain_http = is_loopback(name.registry)
            pull.start(self._group.create_task(self._run(pull, plain_http, is_trusted=is_copy)))
        try:
            return await pull.wait(on_progress)
        finally:
            if pull.is_abandoned:
                pull.cancel()
                if self._pulls.get(key) is pull:
                    del self._pulls[key]

    async def import_archive(
        self,
        path: Path,
        reference: str = "",
        *,
        is_local: bool = True,
        origin: str = "",
        is_trusted: bool = False,
        size_bytes_max: int = 0,
    ) -> _StoredImages:
        """Store the images of an archive: of `docker save`, or an OCI layout (directory or tar).

        Args:
            path: The archive.
            reference: Reference for the image, with its owner; if it is empty except for the owner:
                the references in the archive.
            is_local: Whether the image gets the reference in this cluster, and no registry has it.
            origin: The region in which a local image got its reference, if it is another one.
            is_trusted: Whether the archive may leave out layers that this node has. Then it must
                not come from a user.
            size_bytes_max: What the quota of the project leaves for new images; 0: no limit.

        Raises:
            InvalidArgumentError: The reference is missing or invalid, or does not fit the archive.
            ImageError: The archive or an image in it cannot be used; `code` is the reason.
        """
        owner, given = split_owner(reference)
        self._check_usable(given or str(path))
        stored = []
        archive = open_archive(path, self._directory / "tmp", self._limit.size_bytes)
        opened = await self.workers.run(owner, archive.__enter__)
        try:
            for each in await self.workers.run(owner, read_archive, opened, given):
                source = f"{each.transport}:{opened}{each.selector}"
                name = OwnedName.parse(add_owner(owner, each.name))
                image = await self._copy(Pull(name, size_bytes_max), source, is_trusted=is_trusted)
                entry = self.storage.entry(image)
                stored.append(self._describe(entry))
                if is_local:
                    await self._keep_local(entry.id, name, origin)
                else:
                    await self._cache.sync(entry.id)
        finally:
            archive.__exit__(None, None, None)
        return stored

    def draft(
        self, reference: str
    ) -> AbstractAsyncContextManager[tuple[Path, Callable[[int], None]]]:
        """Return a directory for the layers of a new image, as `Transfers.draft` describes it."""
        return self._transfers.draft(reference)

    def read_config(self, image: Image) -> str:
        """Return the configuration of an image on this node: the content of its JSON file.

        Raises:
            ImageError: It cannot be read.
        """
        try:
            return self.storage.read_config(self.storage.entry(image)).decode()
        except (OSError, ValueError) as error:
            raise ImageError(f"image {image.reference}: it is damaged: {error}") from None

    async def commit(
        self,
        base: Image,
        config: dict[str, Any],
        draft: Path,
        layer: NewLayer,
        reference: str,
        size_bytes_max: int = 0,
    ) -> StoredImage:
        """Store an image that has one more layer than another one.

        Args:
            base: The image below, which must be in use.
            config: Its configuration, with changed settings.
            draft: The directory of `draft`, with the layer in `LAYER`.
            layer: The layer.
            reference: Reference for the new image, with its owner. An older image loses it.
            size_bytes_max: What the quota of the project leaves for the image; 0: no limit.

        Raises:
            ImageError: The image cannot be stored.
        """
        name, entry = OwnedName.parse(reference), self.storage.entry(base)
        sizes = [each.size_bytes for each in self.storage.layers_of(entry)][::-1]
        layout, pull = draft / "layout", Pull(name, size_bytes_max)
        try:
            # One use of the storage: nothing may remove the layer before the image has it.
            with self.keep(base):
                async with self._cache.writer():
                    await asyncio.to_thread(
                        self.storage.add_layer, entry.layer, layer, draft / LAYER
                    )
                    content = json.dumps(add_layer(config, layer)).encode()
                    await asyncio.to_thread(
                        write_layout, layout, content, [*sizes, layer.size_bytes]
                    )
                    async with self._cache.writing_early():
                        image = await self._copy(pull, f"oci:{layout}", is_trusted=True)
        except (OSError, ValueError, KeyError) as error:
            raise ImageError(f"image {name}: it cannot be written: {error}") from None
        stored = self.storage.entry(image)
        await self._keep_local(stored.id, name)
        self._group.create_task(self._tidy(stored.id))
        return self._describe(stored)

    async def _keep_local(self, image_id: str, name: OwnedName, origin: str = "") -> None:
        """Write an image to the disk that no registry has under a name, and remember that."""
        await self._cache.sync(image_id)
        self._cache.uses.add_local(image_id, name.reference, origin)
        self.on_local()

    def is_local(self, image: Image, reference: str) -> bool:
        """Return whether an image got a reference in a cluster, and not from a registry."""
        return self.origin(image, reference) is not None

    def origin(self, image: Image, reference: str) -> str | None:
        """Return the region in which an image got a reference; empty: this one; None: none."""
        name, image_id = OwnedName.parse(reference), image.digest.removeprefix("sha256:")
        origins = (
            self._cache.uses.origin(image_id, name._replace(owner=owner).reference)
            for owner in (name.owner, SHARED)
        )
        return next((each for each in origins if each is not None), None)

    @contextlib.contextmanager
    def keep(self, image: Image) -> Iterator[None]:
        """Do not remove an image before the end of the block."""
        self._read.append(image.digest)
        try:
            yield
        finally:
            self._read.remove(image.digest)

    @contextlib.asynccontextmanager
    async def reading(
        self, reference: str, image: Image | None
    ) -> AsyncIterator[tuple[Image, str]]:
        """Keep an image while it is sent. Return it, and what skopeo calls it."""
        name = OwnedName.parse(reference)
        self._check_usable(str(name))
        if image is None:
            raise _not_here(name)
        with self.keep(image):
            async with self._transfers.slots.turn(name.owner), self._cache.writer():
                try:
                    await asyncio.to_thread(
                        self.storage.prepare_archives, self.storage.entry(image)
                    )
                except OSError as error:
                    raise ImageError(
                        f"image {name}: its layers cannot be prepared: {error}"
                    ) from None
                yield image, f"containers-storage:@{image.digest.removeprefix('sha256:')}"

    async def remove(self, reference: str, *, reference_only: bool = False) -> None:
        """Remove an image, or only the reference if the image has others.

        Args:
            reference: A reference, or the digest of an image to remove with all references of its
                owner. The image stays as long as other projects have references.
            reference_only: Keep the image, as long as something needs it, also if it has no other
                reference.

        Raises:
            InvalidArgumentError: The reference is invalid.
            NotFoundError: The image is not on this node.
            WrongStateError: A sandbox uses the image.
            ImageError: The image cannot be removed.
        """
        name = OwnedName.parse(reference)
        entry = self.storage.find(name)
        if entry is None and self._search(name):
            raise WrongStateError(
                f"image {name}: all projects share it, so only an operator can remove it, with "
                "`prismctl image rm --shared`",
                reason="IMAGE_SHARED",
            )
        if entry is None or entry.id in self._cache.leaving:
            raise _not_here(name)
        names = entry.names_of(name.owner) if name.is_digest else [name]
        keeps = reference_only and not name.is_digest
        if keeps or len(entry.names_of()) > len(names):
            await asyncio.to_thread(self.storage.remove_names, names)
        elif f"sha256:{entry.id}" in self._used():
            raise WrongStateError(
                f"image {name}: a sandbox or a snapshot uses it; delete that first",
                reason="IMAGE_IN_USE",
            )
        else:
            await self._cache.delete(entry.id)

    def list(self) -> _StoredImages:
        """Return all container images of this node, the most recently used first."""
        found = []
        for entry in self.storage.images().values():
            with contextlib.suppress(ImageError):
                found.append(self._describe(entry))
        return sorted(found, key=lambda each: (-each.last_used_s, each.references))

    def references(self) -> _References:
        """Return all references with their owners, those of the most recently used images first.

        This is cheap.
        """
        entries = self.storage.images().values()
        latest_first = sorted(entries, key=lambda each: -self._cache.uses.get(each.id))
        return [name.reference for entry in latest_first for name in entry.names_of()]

    def originals(self) -> Iterator[tuple[str, str]]:
        """Yield the references that images got in this region, with the ids of the images."""
        for entry in self.storage.images().values():
            for name in entry.names_of():
                is_cache = name.name.startswith(f"{BUILD_CACHE}:")
                if not is_cache and self._cache.uses.origin(entry.id, name.reference) == "":
                    yield name.reference, entry.id

    def _describe(self, entry: ImageEntry) -> StoredImage:
        names = entry.names_of()
        digest = f"sha256:{entry.id}"
        return StoredImage(
            image=self.storage.load(entry, str(names[0]) if names else digest),
            references=tuple(name.reference for name in names),
            size_bytes=self.storage.used_bytes([entry.id]),
            created_s=entry.created.timestamp(),
            last_used_s=self._cache.uses.get(entry.id),
            in_use=digest in self._used(),
        )

    def _check_usable(self, name: str) -> None:
        if self.problem:
            raise ImageUnusableError(
                f"image {name}: this node only has the image `host`, because {self.problem}",
                reason="IMAGES_UNSUPPORTED",
            )

    async def _run(self, pull: Pull, plain_http: bool, *, is_trusted: bool) -> None:
        """Perform a pull. Its callers get the result before the image is synced to the disk."""
        source = f"docker://{pull.name}"
        try:
            image = await self._copy(pull, source, plain_http, is_trusted=is_trusted)
        except (PrismError, OSError) as error:
            pull.finish(error)
            return
        pull.finish(image)
        await self._tidy(image.digest.removeprefix("sha256:"))

    async def _copy(
        self, pull: Pull, source: str, plain_http: bool = False, *, is_trusted: bool = False
    ) -> Image:
        """Copy an image into the storage, and return it. See `Transfers.copy`."""
        entry = await self._transfers.copy(pull, source, plain_http, is_trusted=is_trusted)
        self._cache.uses.touch(entry.id)
        return self.storage.load(entry, str(pull.name))

    async def _tidy(self, image_id: str) -> None:
        """Sync a new image to the disk, and remove old ones. Errors are only logged."""
        try:
            await self._cache.sync(image_id)
            await self._cache.make_room()
        except (PrismError, OSError) as error:
            logger.warning("cannot tidy images", extra={"error": str(error)})


def _not_here(name: OwnedName) -> NotFoundError:
    return NotFoundError(f"image {name} is not on this node", reason="IMAGE_NOT_FOUND")
