"""An image in its registry: finds its manifest, and reads its layers."""

import contextlib
import hashlib
import logging
from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.images.credentials import Credentials
from prism_agent.data.images.errors import (
    ImageError,
    ImageNotFoundError,
    ImageUnusableError,
    RegistryError,
)
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import (
    Configuration,
    Descriptor,
    Manifest,
    choose_manifest,
    parse_config,
    parse_manifest,
)
from prism_agent.data.images.network.client import RegistryClient
from prism_agent.data.images.registries import Registries, RegistrySettings
from prism_agent.data.images.worker import process as worker
from prism_agent.data.workers.stopping import on_stop
from prism_contract.image_names import parse_image
from prism_formats.dockerfile.config import CONFIG_BYTES_MAX

logger = logging.getLogger(__name__)

#: Time without any data after which a registry counts as unreachable.
_IDLE_TIMEOUT_S: Final = 10.0


class RemoteImage(NamedTuple):
    """An image, and the repository that has it.

    Attributes:
        layers: Its compressed layers, the lowest first.
    """

    client: RegistryClient
    config: Configuration
    layers: list[Descriptor]


class RegistryReader:
    """Reads images from registries. Methods block, and can run in any thread.

    Args:
        credentials: The credentials for registries.
        registries: The node's registry settings.
    """

    def __init__(self, credentials: Credentials, registries: Registries) -> None:
        self._credentials = credentials
        self._registries = registries

    def clients(
        self, name: OwnedName, on_throttled: Callable[[ImageError], None] = lambda _: None
    ) -> list[RegistryClient]:
        """Return a client for each mirror, and then one for the image's registry."""
        parsed = parse_image(name.name)
        mirrors = self._registries.registry.get(parsed.registry, RegistrySettings()).mirrors
        clients: list[RegistryClient] = []
        for place in (parsed.registry, *reversed(mirrors)):
            address, _, path = f"{place.rstrip('/')}/{parsed.repository}".partition("/")
            client = RegistryClient(
                address,
                path,
                self._credentials,
                self._registries,
                owner=name.owner,
                error_prefix=f"image {name}",
                timeout_s=_IDLE_TIMEOUT_S,
                fallback=clients[0] if clients else None,
                on_throttled=on_throttled,
            )
            clients.insert(0, client)
        return clients

    def find(
        self, name: OwnedName, on_throttled: Callable[[ImageError], None] = lambda _: None
    ) -> RemoteImage:
        """Return the variant of an image for this machine. `on_throttled` is for its client.

        Raises:
            ImageError: The registry does not return it, or it cannot be used.
        """
        *mirrors, registry = self.clients(name, on_throttled)
        for mirror in mirrors:
            with contextlib.suppress(ImageError):
                return _find(mirror, name)
        return _find(registry, name)


def _find(client: RegistryClient, name: OwnedName) -> RemoteImage:
    on_stop(client.abort)
    parsed = parse_image(name.name)
    manifest = _read_manifest(client, name, parsed.digest or parsed.tag)
    if manifest.manifests is not None:
        if (chosen := choose_manifest(manifest)) is None:
            raise ImageUnusableError(
                f"image {name}: it has no variant for this node's architecture: use another image, "
                "or a node of another architecture",
                reason="IMAGE_ARCHITECTURE",
            )
        manifest = _read_manifest(client, name, chosen.digest)
    if manifest.config is None:
        raise damaged_image_error(name, "its manifest has no configuration")
    config = parse_config(str(name), client.read_blob(manifest.config.digest, CONFIG_BYTES_MAX))
    if len(config.layers) != len(manifest.layers):
        raise damaged_image_error(name, "its manifest and its configuration list different layers")
    return RemoteImage(client, config, manifest.layers)


def _read_manifest(client: RegistryClient, name: OwnedName, tag: str) -> Manifest:
    data = client.read_manifest_or_index(tag)
    if data is None:
        raise ImageNotFoundError(
            f"image {name}: the registry does not have it: check the name and the tag"
        )
    algorithm, _, digest = tag.partition(":")  # only a digest has a colon
    if digest and hashlib.new(algorithm, data).hexdigest() != digest:
        raise damaged_image_error(name, "its manifest has another digest")
    try:
        return parse_manifest(data)
    except ValueError as error:
        raise damaged_image_error(name, str(error)) from None


def damaged_image_error(name: OwnedName, reason: str) -> ImageUnusableError:
    """Return the error for an image whose data is wrong."""
    return ImageUnusableError(f"image {name}: its data is damaged or not an image: {reason}")


class RegistrySource:
    """A layer in its registry, as a `Source` of chunks. It is compressed as one stream.

    Args:
        client: The repository.
        packed: The layer.
        owner: The owner of the image.
    """

    # The name omits the address, because the layer can belong to another project's image.
    name = "the registry"
    kind = "registry"
    is_sequential = True
    has_failed = False

    def __init__(self, client: RegistryClient, packed: Descriptor, owner: str) -> None:
        self._owner = owner
        self._client = client
        self._packed = packed

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        """Raise a SourceError: a registry has no blob indexes."""
        raise SourceError("it has no indexes")

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        """Yield all chunks of the archive."""
        index = blob.index
        ratio = self._packed.size / max(1, index.content_bytes)
        try:
            with (
                worker.working_for(self._owner),
                worker.piped("decompress", self._client.stream_blob(self._packed)) as output,
            ):
                for number in range(index.content_chunks):
                    if len(data := output.read(index.size(number))) < index.size(number):
                        raise EOFError
                    yield number, data, round(len(data) * ratio)
        except ImageError as error:
            logger.info("a registry does not send a layer", extra={"error": error.message})
            is_unreachable = isinstance(error, RegistryError)
            raise SourceError("it does not answer" if is_unreachable else "it refuses") from None
        except worker.WorkerError:
            raise SourceError("it sends wrong data") from None
