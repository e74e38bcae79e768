"""Creates images from archives, from root file systems, and from the changes in sandboxes."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Generator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from prism_agent.data.images.archive import list_archive, open_archive, read_all, read_part
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.image import Image, OwnedName, StoredImage
from prism_agent.data.images.manifests import add_layer, config_of_rootfs, parse_config
from prism_agent.data.images.records import Layer
from prism_agent.data.images.remote import damaged_image_error
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.transfers import Transfer, storing
from prism_agent.data.images.worker import process as worker
from prism_agent.data.images.worker.process import WorkerError
from prism_agent.data.images.worker.protocol import ArchivedImage
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import add_owner, split_owner
from prism_contract.limits import IMPORTED_MAX
from prism_contract.threads import run_in_thread
from prism_daemon_base.objects import known_as, object_reference
from prism_formats.dockerfile.config import CONFIG_BYTES_MAX


async def import_archive(
    store: ImageStore, path: Path, reference: str = "", size_bytes_max: int = 0, lease: str = ""
) -> list[StoredImage]:
    """Store the images in a tar file: the output of `docker save`, or an OCI layout.

    Args:
        store: The images of this node.
        path: The file, which can be compressed.
        reference: Reference for the image, with its owner; if it is empty except for the owner:
            the references in the archive.
        size_bytes_max: The project's remaining quota for new images; 0 means no limit.
        lease: Store them as the objects of this lease, and not under their names.

    Returns:
        An image for each name, which is its only reference here.

    Raises:
        InvalidArgumentError: The reference is missing or invalid, or does not fit the archive.
        ImageError: The archive or an image in it cannot be used; `reason` says why.
    """
    owner, given = split_owner(reference)
    try:
        async with _opened(store, path, owner) as file:
            images = []
            archived_images = await store.workers.run(owner, list_archive, file, given)
            if len(archived_images) > IMPORTED_MAX:
                raise InvalidArgumentError(
                    f"data: the archive has more than {IMPORTED_MAX} references: split it",
                    field="data",
                )
            for number, each in enumerate(archived_images):
                name = OwnedName.parse(add_owner(owner, each.name))
                with known_as(name.name):
                    key = stored_as(name, lease, number)
                    stored = await _import_image(store, file, key, each, size_bytes_max)
                images.append(replace(stored, references=(name.reference,)))
            return images
    except WorkerError as error:
        raise ImageUnusableError(
            f"image archive: it cannot be read: use the output of `docker save` ({error})"
        ) from None


def stored_as(name: OwnedName, lease: str, number: int) -> OwnedName:
    """Return the reference under which this node stores an image of an import."""
    return OwnedName.parse(object_reference(name.owner, lease, number)) if lease else name


async def _import_image(
    store: ImageStore, file: IO[bytes], name: OwnedName, image: ArchivedImage, size_bytes_max: int
) -> StoredImage:
    def read_layer(place: tuple[int, int] | None) -> Generator[bytes, None, None]:
        if place is None:
            raise ImageUnusableError(
                f"image {name}: the archive lacks a layer: use an image that has all its layers"
            )
        return read_part(file, *place)

    position, size = image.config
    data = b"".join(read_part(file, position, min(size, CONFIG_BYTES_MAX + 1)))
    config = parse_config(str(name), data)
    if len(config.layers) != len(image.layers):
        raise damaged_image_error(name, "its manifest and its configuration list different layers")
    wanted = zip(config.layers, image.layers, strict=True)
    async with store.begin(name, size_bytes_max, config) as transfer:
        layers = await store.transfers.store_all(
            transfer, [(digest, partial(read_layer, place), None) for digest, place in wanted]
        )
        return await store.save(transfer, config, layers)


async def import_rootfs(
    store: ImageStore, path: Path, reference: str, size_bytes_max: int = 0, lease: str = ""
) -> StoredImage:
    """Make an image of a tar file with a root file system, such as debootstrap and Alpine provide.

    The arguments and errors are the same as for `import_archive`, but the reference is required.
    """
    name = OwnedName.parse(reference)
    try:
        async with _opened(store, path, name.owner) as file:
            await store.workers.run(name.owner, worker.run, "check_rootfs", file)
            # The project may have this image already. That is known only at the end, so the quota
            # is checked then.
            async with store.begin(stored_as(name, lease, 0), 0) as transfer:
                layer = await store.transfers.store(transfer, partial(read_all, file))
                config = parse_config(
                    str(name), json.dumps(config_of_rootfs(layer.digest)).encode()
                )
                transfer.size_bytes_max = size_bytes_max
                stored = await store.save(transfer, config, [layer])
                return replace(stored, references=(name.reference,))
    except WorkerError as error:
        raise ImageUnusableError(f"root file system: not a usable tar file: {error}") from None


async def commit(
    store: ImageStore, transfer: Transfer, base: Image, config: dict[str, Any], layer: Layer
) -> StoredImage:
    """Store an image that has one more layer than another one.

    Args:
        store: The images of this node.
        transfer: The transfer that has stored the layer.
        base: The image below, which must stay pinned meanwhile.
        config: Its configuration, with changed settings.
        layer: The layer.

    Raises:
        ImageError: The image cannot be stored.
    """
    record = store.record(base)
    transfer.borrow(record)
    parsed = parse_config(str(transfer.name), json.dumps(add_layer(config, layer.digest)).encode())
    return await store.save(transfer, parsed, [*record.layers, layer])


@contextlib.asynccontextmanager
async def _opened(store: ImageStore, path: Path, owner: str) -> AsyncIterator[IO[bytes]]:
    """Return the content of a file, which can be compressed."""
    store.check_usable("archive")
    loop = asyncio.get_running_loop()

    def check(size_bytes: int) -> None:
        count(size_bytes)
        store.content.make_room_from_thread(loop)

    with (
        storing("archive"),
        store.content.accounts.scratch(owner) as count,
        contextlib.ExitStack() as stack,
    ):
        archive = open_archive(path, store.scratch, check)
        try:
            yield await store.transfers.workers.run(owner, stack.enter_context, archive)
        finally:
            await run_in_thread(stack.close)  # it takes long to remove a large file
