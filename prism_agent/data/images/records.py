"""The metadata of this node's images: for each image, a record and a configuration."""

import hashlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from prism_agent.data.content.database import Record
from prism_agent.data.content.records import Records
from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import Descriptor
from prism_contract.image_names import SHARED, split_owner
from prism_daemon_base.objects import is_object

logger = logging.getLogger(__name__)

#: The kind of an `ImageRecord` in the content store. Its name is the image's digest.
IMAGE: Final = "image"
#: The kind of a second record with the same name, which has the image's configuration.
_CONFIG: Final = "image-config"
#: Delay before a pulled image is synced, so that this does not slow down the first command.
_SYNC_DELAY_S: Final = 3.0


class Layer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A layer of an image. The field names are part of the file format.

    Attributes:
        digest: Digest of its archive, which is not compressed.
        blob: Id of the blob with the archive and its file system.
        size_bytes: Size of that blob with its index. Quotas count this.
        disk_bytes: Size with duplicate chunks counted once. The store's limit counts this.
        packed: The compressed archive in the registry from which it came; None if there is none.
            This is that registry's claim, and it may be unverified.
    """

    digest: str
    blob: str
    size_bytes: int
    disk_bytes: int = 0
    packed: Descriptor | None = None

    @property
    def claim(self) -> tuple[str, str]:
        """The pair (digest, blob id). The indexing node asserts that the blob has this digest."""
        return self.digest, self.blob


class ImageRecord(msgspec.Struct, omit_defaults=True):
    """An image on this node. The field names are part of the file format.

    Attributes:
        digest: Digest of its configuration.
        layers: Its layers, the lowest first.
        names: The object references and registry tags of this image, with owner prefixes. The
            value is True if the reference protects the image from eviction.
        former_owners: The owners of the references that it has lost, the latest last.
        is_complete: Whether all chunks are here, and this node has indexed or checked each
            layer. Until then, the layer metadata comes from another node and is unverified.
        asked_as: The reference (with owner prefix) that authorizes fetching it from other nodes.
        pulled_as: The reference, with its owner, under which it was pulled; empty means no
            registry.
        least_bytes: For a data set that this node loads on demand: the space that it needs at
            least, for its index, its metadata and the chunks that are being read. Otherwise 0.
        is_data_set: Whether the configuration marks the image as a data set.
    """

    digest: str
    layers: list[Layer]
    created_s: float
    names: dict[str, bool] = {}
    former_owners: list[str] = []
    is_complete: bool = False
    asked_as: str = ""
    pulled_as: str = ""
    least_bytes: int = 0
    is_data_set: bool = False

    @property
    def is_on_demand(self) -> bool:
        """Whether this node gets only the chunks that programs read, and may evict them again."""
        return bool(self.least_bytes) and not self.is_complete

    @property
    def cluster_name(self) -> str:
        """A reference under which other nodes may have it; empty if there is none. Thread-safe."""
        return self.asked_as or next(filter(is_object, tuple(self.names)), self.pulled_as)

    @property
    def blobs(self) -> set[str]:
        """The ids of the blobs of its layers."""
        return {layer.blob for layer in self.layers}

    @property
    def size_bytes(self) -> int:
        """Size of its layers. Images can share them."""
        return size_of(self.layers)

    @property
    def content_digest(self) -> str:
        """A digest of all its data, with which a node can check each chunk."""
        return content_digest(self.digest, (layer.blob for layer in self.layers))

    @property
    def owners(self) -> set[str]:
        """The owners of its references. If no reference is left, the last former owner."""
        return {split_owner(each)[0] for each in self.names} or {*self.former_owners[-1:]}

    @property
    def keeping_owners(self) -> set[str]:
        """The owners for which the cluster keeps it."""
        return {split_owner(name)[0] for name, is_kept in self.names.items() if is_kept}

    @property
    def is_saved(self) -> bool:
        """Whether it is a complete replica of an image that the cluster keeps."""
        return self.is_complete and any(self.names.values())

    def is_accessible_by(self, owner: str) -> bool:
        """Return whether a project has, or had, a reference. The digest alone grants no access."""
        return not {owner, SHARED}.isdisjoint((*self.owners, *self.former_owners))

    def has(self, layer: Layer) -> bool:
        """Return whether one of its layers has the same digest and blob."""
        return any(each.claim == layer.claim for each in self.layers)

    def names_of(self, *owners: str) -> list[OwnedName]:
        """Return its references that belong to the given owners; without arguments: all."""
        names = sorted(OwnedName(*split_owner(each)) for each in self.names)
        return [name for name in names if not owners or name.owner in owners]

    def tags_of(self, owner: str) -> list[OwnedName]:
        """Return the references under which an owner has pulled it from registries."""
        return [name for name in self.names_of(owner) if not is_object(name.name)]


def size_of(layers: Iterable[Layer]) -> int:
    """Return the size of the given layers. Duplicates count once."""
    return sum({layer.blob: layer.size_bytes for layer in layers}.values())


def content_digest(digest: str, blobs: Iterable[str]) -> str:
    """Return the digest of an image together with the blobs of its layers."""
    return f"sha256:{hashlib.sha256(' '.join((digest, *blobs)).encode()).hexdigest()}"


class ImageTable:
    """The records of all images. Methods run on the event loop, and raise an OSError.

    Args:
        stored: The records of the content store.
        on_remove: Called with the digest of an image that was removed.
    """

    def __init__(self, stored: Records, on_remove: Callable[[str], None]) -> None:
        self._stored = stored
        self._on_remove = on_remove
        #: The records by image digest.
        self.records: dict[str, ImageRecord] = {}
        self._by_name: dict[str, ImageRecord] = {}
        #: The digests of the images without references.
        self.nameless: set[str] = set()
        #: By digest: the wall clock time of the last use.
        self._used_s: dict[str, float] = {}

    def load(self) -> None:
        """Read the records. Blocking."""
        for each in self._stored.load(IMAGE):
            try:
                record = msgspec.json.decode(each.body, type=ImageRecord)
            except msgspec.MsgspecError as error:
                logger.warning("cannot read an image", extra={"at": each.name, "why": str(error)})
                continue
            self.records[each.name] = record
            self._used_s[each.name] = each.used_s
            self._by_name |= dict.fromkeys(record.names, record)
        self.records = dict(sorted(self.records.items(), key=lambda each: each[1].created_s))
        self.nameless = {digest for digest, each in self.records.items() if not each.names}

    def find(self, name: OwnedName) -> ImageRecord | None:
        """Return the image that a project knows by this reference or digest."""
        if not name.is_digest:
            return self._by_name.get(name.reference)
        record = self.records.get(name.name)
        return record if record and record.names_of(name.owner) else None

    def layers_of(self, owner: str) -> Iterator[tuple[ImageRecord, Layer]]:
        """Yield the layers that a project may read, each with an image that has it."""
        for reference, record in self._by_name.items():
            if split_owner(reference)[0] in (owner, SHARED):
                yield from ((record, layer) for layer in record.layers)

    def add(self, record: ImageRecord, config: bytes) -> None:
        """Add an image. Call `name` before the next `await`."""
        self._stored.put(Record(_CONFIG, record.digest, config), sync_in_s=_SYNC_DELAY_S)
        self.records[record.digest] = record

    def name(self, record: ImageRecord, reference: str, is_kept: bool) -> None:
        """Point a reference at an image. This counts as a use."""
        older = self._by_name.get(reference)
        if older is not None and older is not record:
            self.remove_names(older, [reference])
        self._by_name[reference] = record
        record.names[reference] = is_kept
        self.nameless.discard(record.digest)
        self._used_s[record.digest] = time.time()
        self.write(record)

    def remove_names(self, record: ImageRecord, references: Iterable[str]) -> None:
        """Remove references from an image. The image itself stays."""
        for reference in tuple(references):
            del record.names[reference], self._by_name[reference]
            owner = split_owner(reference)[0]
            record.former_owners = [*(it for it in record.former_owners if it != owner), owner]
        if not record.names:
            self.nameless.add(record.digest)
        self.write(record)

    def remove(self, digest: str) -> None:
        """Forget an image. The collector removes its blobs."""
        for kind in (IMAGE, _CONFIG):
            self._stored.delete(kind, digest)
        if (record := self.records.pop(digest, None)) is not None:
            self.remove_names(record, record.names)
            self.nameless.discard(digest)
            self._used_s.pop(digest, None)
            self._on_remove(digest)

    def write(self, record: ImageRecord) -> None:
        """Pass a changed record to the content store, unless the image was removed."""
        if self.records.get(record.digest) is record:
            stored = Record(
                IMAGE,
                record.digest,
                msgspec.json.encode(record),
                tuple(record.blobs),
                owner=min(record.owners, default=""),
                cached_bytes=None if record.is_saved else record.size_bytes,
                used_s=self.last_use_s(record.digest),
            )
            self._stored.put(stored, sync_in_s=_SYNC_DELAY_S)

    def read_config(self, digest: str) -> bytes:
        """Return the configuration of an image; empty if it is gone. Thread-safe."""
        stored = self._stored.get(_CONFIG, digest)
        return stored.body if stored else b""

    def last_use_s(self, digest: str) -> float:
        """Return the wall clock time of an image's last use, or 0 if it is gone. Thread-safe."""
        return self._used_s.get(digest, 0.0)

    def touch(self, digest: str) -> None:
        """Record that an image is used now."""
        self._used_s[digest] = time.time()
        self._stored.touch(IMAGE, digest)
