"""Sends images of this node to clients, as archives, and to registries."""

import contextlib
import hashlib
import json
from collections.abc import AsyncGenerator, Generator, Iterator
from dataclasses import replace
from typing import Final

import msgspec
from isal import isal_zlib

from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.manifests import MEDIA, Descriptor, digest_of
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.records import ImageRecord, Layer
from prism_agent.data.images.remote import damaged_image_error
from prism_agent.data.images.store import ImageStore, not_here
from prism_agent.data.images.transfers import storing
from prism_agent.data.workers.stopping import on_stop
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import ImageName, parse_image
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.threads import run_in_thread
from prism_formats.archive.entry import END, Entry, Kind, encode, padding

#: For zlib: 15 bits for the window, plus 16 for the header and trailer of gzip.
_GZIP_WBITS: Final = 31
#: This timeout is long, because the registry verifies an upload before it responds.
_PUSH_TIMEOUT_S: Final = 120.0


async def export(store: ImageStore, reference: str, tag: str = "") -> AsyncGenerator[bytes, None]:
    """Yield an image as an archive for `docker load`, in parts of at most 1 MiB.

    Args:
        store: The images of this node.
        reference: A reference or the digest of the image, with its owner.
        tag: Its name in the archive; empty means its tag on this node, if it has one.

    Raises:
        InvalidArgumentError: The reference is invalid.
        NotFoundError: The image is not on this node.
        ImageError: The image cannot be read.
    """
    image = _require_image(store, reference)
    image = replace(image, reference=tag or image.reference)
    with store.keep(image), storing(image.reference):
        await store.complete(image)
        parts = _rechunk(_archive(store, store.record(image), image))
        with contextlib.closing(parts):
            while data := await run_in_thread(next, parts, b""):
                yield data


def _archive(store: ImageStore, record: ImageRecord, image: Image) -> Iterator[bytes]:
    def file(name: str, size: int, parts: Iterator[bytes]) -> Iterator[bytes]:
        yield encode(Entry(name.encode(), Kind.FILE, 0o444, size=size))
        yield from parts
        yield padding(size)

    paths = [f"{layer.digest.removeprefix('sha256:')}.tar" for layer in record.layers]
    for path, layer in dict(zip(paths, record.layers, strict=True)).items():
        size_bytes = store.fetcher.open(layer.blob).index.content_bytes
        yield from file(path, size_bytes, _read_layer(store, layer, image))
    path = f"{image.digest.removeprefix('sha256:')}.json"
    config = store.read_config(image)
    tags = [] if "@" in image.reference or image.reference == image.digest else [image.reference]
    manifest = json.dumps([{"Config": path, "RepoTags": tags, "Layers": paths}]).encode()
    for name, data in ((path, config), ("manifest.json", manifest)):
        yield from file(name, len(data), iter((data,)))
    yield END


def _rechunk(parts: Iterator[bytes]) -> Generator[bytes, None, None]:
    """Yield the same data in parts of 1 MiB."""
    buffer = bytearray()
    for part in parts:
        buffer += part
        while len(buffer) >= CHUNK_BYTES_MAX:
            yield bytes(memoryview(buffer)[:CHUNK_BYTES_MAX])
            del buffer[:CHUNK_BYTES_MAX]
    yield bytes(buffer)


def _read_layer(store: ImageStore, layer: Layer, image: Image) -> Iterator[bytes]:
    """Yield the archive of a layer, exactly as it was stored."""
    digest = hashlib.sha256()
    with storing(image.reference):  # a push would blame an OSError on the registry
        for data in store.fetcher.read_content(store.fetcher.open(layer.blob)):
            digest.update(data)
            yield data
    if f"sha256:{digest.hexdigest()}" != layer.digest:
        raise damaged_image_error(OwnedName("", image.reference), "a layer has another digest")


async def push(
    store: ImageStore, reference: str, target: str, *, project_logins_only: bool = False
) -> str:
    """Send an image to a registry, and return its complete reference there.

    Args:
        store: The images of this node.
        reference: A reference or the digest of the image, with its owner.
        target: Reference in the registry; empty means the first argument.
        project_logins_only: Use only the credentials of the project, not those of the cluster
            and of this node.

    Raises:
        InvalidArgumentError: A reference is invalid.
        NotFoundError: The image is not on this node.
        ImageError: The registry does not accept the image; `reason` says why.
    """
    source_name = OwnedName.parse(reference)
    if source_name.is_digest and not target:
        raise InvalidArgumentError(
            f"target: the image {source_name} has no name: give one, as NAME:TAG", field="target"
        )
    name = parse_image(target or str(source_name), "target" if target else "image")
    if name.digest:
        raise InvalidArgumentError(
            f"target: {name} has a digest, which the registry computes: use NAME:TAG",
            field="target",
        )
    store.settings.registries.check_allowed(name)
    image = _require_image(store, reference)
    await _push(store, image, name, source_name.owner, project_logins_only=project_logins_only)
    return str(name)


async def _push(
    store: ImageStore,
    image: Image,
    name: ImageName,
    owner: str,
    *,
    project_logins_only: bool,
) -> None:
    client = RegistryClient(
        name.registry,
        name.repository,
        store.credentials,
        store.settings.registries,
        owner=owner,
        project_only=project_logins_only,
        error_prefix=f"image {name}",
        timeout_s=_PUSH_TIMEOUT_S,
        pushes=True,
    )

    def send_layer(layer: Layer) -> Descriptor:
        packed = layer.packed if trusts_descriptors else None
        if packed is None or not client.has_blob(packed.digest):
            packed = client.upload(lambda: _compressed(_read_layer(store, layer, image)))
        kind = (
            packed.media_type.rpartition("tar")[2].replace(".", "+")
            if ".tar" in packed.media_type
            else "+gzip"
        )
        return Descriptor(packed.digest, packed.size, f"{MEDIA}.layer.v1.tar{kind}")

    def send(layers: list[Layer], config: bytes) -> None:
        on_stop(client.abort)
        sent = {each.digest: send_layer(each) for each in {it.digest: it for it in layers}.values()}
        client.add_blob(config)
        manifest = {
            "config": Descriptor(digest_of(config), len(config), f"{MEDIA}.config.v1+json"),
            "layers": [sent[each.digest] for each in layers],
        }
        client.write_manifest(name.tag, msgspec.to_builtins(manifest))

    with store.keep(image), storing(image.reference):
        record = store.record(image)
        # A pull skips the layers that are here already, so their descriptors are unverified, and
        # any project may have made that pull. Only the target repository's own claims are safe.
        trusts_descriptors = _was_pulled_from(record, name)
        config = store.read_config(image)
        await store.transfers.workers.run(owner, send, record.layers, config)


def _was_pulled_from(record: ImageRecord, name: ImageName) -> bool:
    """Return whether the descriptors of an image's layers come from the repository of `name`."""
    if not record.pulled_as:
        return False
    source = parse_image(OwnedName.parse(record.pulled_as).name)
    return (source.registry, source.repository) == (name.registry, name.repository)


def _compressed(parts: Iterator[bytes]) -> Iterator[bytes]:
    compressor = isal_zlib.compressobj(isal_zlib.ISAL_DEFAULT_COMPRESSION, wbits=_GZIP_WBITS)
    yield from map(compressor.compress, parts)
    yield compressor.flush()


def _require_image(store: ImageStore, reference: str) -> Image:
    """Return an image to send. The control node has checked that the project may use a digest."""
    name = OwnedName.parse(reference)
    image = store.load(name.name, name.owner) if name.is_digest else store.find(reference)
    if image is None:
        raise not_here(name)
    return image
