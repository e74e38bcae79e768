"""The object store and the registry. Only threads call them."""

import json
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Self

from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.images.errors import ImageNotFoundError, RegistryError
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import (
    Configuration,
    Descriptor,
    config_of_rootfs,
    digest_of,
    parse_config,
)
from prism_agent.data.images.remote import RemoteImage
from prism_agent.data.object_store.bucket import ObjectStoreError
from prism_agent.data.object_store.folders import Record
from tests.sim.data.clients import PULLED_FILE
from tests.sim.data.disk import Blob, Index
from tests.sim.data.processes import block, current
from tests.sim.data.steps import PULLED


def config_of(layer: bytes) -> Configuration:
    """Return the configuration of an image with one layer."""
    return parse_config("image", json.dumps(config_of_rootfs(digest_of(layer))).encode())


class Bucket:
    """The object store. A request that fails may have had its effect."""

    name = "bucket"

    def __init__(self) -> None:
        #: By name: the record, and for each blob its data or the folder that has it.
        self.folders: dict[str, dict[str, Any]] = {}
        self.outages = 0

    def _travel(self) -> None:
        block()
        if self.outages or current.get().is_silent:
            raise ObjectStoreError("the object store does not answer", retry_after_s=1.0)

    def find(self, folder: str, key: str = "record") -> Any:
        self._travel()
        if (found := self.folders.get(folder, {}).get(key)) is None:
            raise ObjectStoreError("the object store does not have it")
        return self.find(found, key) if isinstance(found, str) else found

    def read(self, path: str, size: int, offset: int) -> bytes:
        return self.find(*path.split("/"))[offset : offset + size]

    def sizes(self, folder: str) -> dict[str, int]:
        self._travel()
        sizes = {key: len(data) for key, data in self.folders.get(folder, {}).items()}
        self._travel()
        return sizes

    def write(self, path: str, data: bytes) -> None:
        folder, key = path.split("/")
        self._travel()
        self.folders.setdefault(folder, {})[key] = data
        self._travel()

    def write_folder(
        self,
        folder: str,
        record: Record,
        blobs: Sequence[Blob],
        bases: Sequence[str],
        stop: threading.Event,
    ) -> list[str]:
        if any(blob.missing() for blob in blobs):
            raise ObjectStoreError("the data on the node is damaged")
        content: dict[str, Any] = {blob.id: blob.index.data for blob in blobs}
        for base in bases:
            for key, found in self.folders.get(base, {}).items():
                if key in content:
                    content[key] = found if isinstance(found, str) else base
        if stop.is_set():
            raise ObjectStoreError("the upload was stopped")
        self._travel()
        self.folders[folder] = {**content, "record": record}
        self._travel()
        return [each for each in content.values() if isinstance(each, str)]

    def remove_folder(self, folder: str) -> None:
        self._travel()
        self.folders.pop(folder, None)
        self._travel()


class FolderSource:
    """Replaces `StoreSource`."""

    name = "the object store"
    kind = "object_store"
    is_sequential = False
    has_failed = False

    def __init__(self, bucket: Bucket, folder: str) -> None:
        self._bucket = bucket
        self._folder = folder

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        try:
            return self._bucket.find(self._folder, blob_id), ()
        except ObjectStoreError as error:
            raise SourceError(error.message) from None

    def read(self, blob: Blob, numbers: Sequence[int]) -> Iterator[tuple[int, bytes, int]]:
        for number, data in self.read_frames(blob.id, numbers):
            yield number, data, 1

    def read_frames(self, blob_id: str, numbers: Sequence[int]) -> Iterator[tuple[int, bytes]]:
        chunks = Index(self.read_index(blob_id)[0]).chunks
        for number in numbers:
            yield number, chunks[number]


class Registry:
    """Has one image. Replaces `RegistryReader`, its clients, and `RegistrySource`."""

    name = "the registry"
    kind = "registry"
    is_sequential = False
    has_failed = False
    _LAYER = PULLED_FILE.encode()

    def __init__(self) -> None:
        self.is_gone = False

    def clients(self, name: OwnedName) -> list[Self]:
        return [self]

    def find(self, name: OwnedName, _on_throttled: object) -> RemoteImage:
        if name.name != PULLED or self.is_gone:
            raise ImageNotFoundError(f"image {name}: the registry does not have it")
        return RemoteImage(self, config_of(self._LAYER), [Descriptor(digest_of(self._LAYER), 1)])

    def stream_blob(self, *_: object) -> Iterator[bytes]:
        block()
        if self.is_gone:
            raise RegistryError("the registry does not answer")
        yield self._LAYER

    def abort(self) -> None:
        pass

    def read_index(self, blob_id: str) -> None:
        raise SourceError("it has no indexes")

    def read(self, blob: Blob, numbers: object) -> Iterator[tuple[int, bytes, int]]:
        if self.is_gone:
            raise SourceError("it does not answer")
        block()
        yield 0, self._LAYER, 1
