"""Sends images of this node to clients, as archives, and to registries."""

from collections.abc import AsyncGenerator

from prism_agent.images.image import OwnedName
from prism_agent.images.registries import is_loopback
from prism_agent.images.store import ImageStore
from prism_common.errors import InvalidArgumentError
from prism_common.image_names import parse_image


async def export(store: ImageStore, reference: str) -> AsyncGenerator[bytes, None]:
    """Yield an image as an archive for `docker load`, in parts of at most 1 MiB.

    Args:
        store: The images of this node.
        reference: A reference or the digest of the image, with its owner.

    Raises:
        InvalidArgumentError: The reference is invalid.
        NotFoundError: The image is not on this node.
        ImageError: The image cannot be read.
    """
    async with store.reading(reference, store.find(reference)) as (image, source):
        name = "" if "@" in image.reference else image.reference
        async for data in store.skopeo.read_archive(source, name.removeprefix(image.digest)):
            yield data


async def push(
    store: ImageStore, reference: str, target: str, *, project_logins_only: bool = False
) -> str:
    """Send an image to a registry, and return its complete reference there.

    Args:
        store: The images of this node.
        reference: A reference or the digest of the image, with its owner.
        target: Reference in the registry; empty: the first argument.
        project_logins_only: Use only the credentials of the project, not those of the cluster
            and of this node.

    Raises:
        InvalidArgumentError: A reference is invalid.
        NotFoundError: The image is not on this node.
        ImageError: The registry does not accept the image; `code` is the reason.
    """
    source_name = OwnedName.parse(reference)
    name = parse_image(target or str(source_name), "target" if target else "image")
    if name.digest:
        raise InvalidArgumentError(
            f"target: {name} has a digest, which the registry computes: use NAME:TAG",
            field="target",
        )
    store.settings.registries.check_allowed(name)
    async with store.reading(reference, store.find(reference)) as (_, source):
        await store.skopeo.push(
            source,
            str(name),
            source_name.owner,
            project_logins_only=project_logins_only,
            plain_http=is_loopback(name.registry),
        )
    return str(name)


async def push_copy(store: ImageStore, digest: str, target: str) -> None:
    """Send an image to the cluster's own registry, whose credentials are not the project's.

    Args:
        store: The images of this node.
        digest: The digest of the image, which may have lost its references.
        target: Complete reference in the registry.

    Raises:
        NotFoundError: The image is not on this node.
        ImageError: The registry does not accept the image.
    """
    plain_http = is_loopback(target.partition("/")[0])
    async with store.reading(digest, store.load(digest)) as (_, source):
        await store.skopeo.push(source, target, plain_http=plain_http)
