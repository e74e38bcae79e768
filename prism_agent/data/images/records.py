"""The metadata of this node's images: for each image, a record and a configuration file."""

import contextlib
import hashlib
import logging
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.manifests import Descriptor
from prism_agent.storage.journal import boot_id
from prism_contract.image_names import SHARED, split_owner
from prism_daemon_base.files import write_atomically
from prism_daemon_base.objects import is_object

logger = logging.getLogger(__name__)

#: Minimum interval between writes of an image's last use. Thousands of sandboxes can start with it.
_WRITE_EVERY_S: Final = 60.0


class Layer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A layer of an image. The field names are part of the file format.

    Attributes:
        digest: Digest of its archive, which is not compressed.
        blob: Id of the blob with the archive and its file system.
        size_bytes: Size of that blob with its index. Quotas count this.
        disk_bytes: Size with duplicate chunks counted once. The image disk limit counts this.
        packed: The compressed archive in the registry from which it came; None if there is none.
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
        boot_id: If its files were not synced to the disk yet, the boot ID of this machine.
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
    boot_id: str = ""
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
    """The records of all images. Only `write` blocks for long; all others run on the event loop.

    Args:
        directory: The directory for the files; created if necessary.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        directory.mkdir(mode=0o700, exist_ok=True)
        #: The records by image digest.
        self.records: dict[str, ImageRecord] = {}
        self._by_name: dict[str, ImageRecord] = {}
        #: By digest: the wall clock time of the last use, and the time last written to the file.
        self._used_s: dict[str, tuple[float, float]] = {}

    def load(self) -> None:
        """Read the records. Skip records that a crash of the machine may have damaged."""
        loaded = []
        for path in self._directory.glob("*.json"):
            try:
                record = msgspec.json.decode(path.read_bytes(), type=ImageRecord)
            except msgspec.MsgspecError as error:
                logger.warning("cannot read an image", extra={"at": str(path), "why": str(error)})
                continue
            if record.boot_id in ("", boot_id()) and path.with_suffix(".config").exists():
                loaded.append((path.stat(), record))
        # After a crash, two images can have the same name. The one that was written last keeps it.
        for status, record in sorted(loaded, key=lambda each: each[0].st_mtime_ns):
            self.add(record)
            self._used_s[record.digest] = (status.st_mtime, status.st_mtime)
            for reference, is_kept in tuple(record.names.items()):
                self.name(record, reference, is_kept)
        for path in self._directory.iterdir():
            if f"sha256:{path.stem}" not in self.records:
                path.unlink()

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

    def add(self, record: ImageRecord) -> None:
        """Add a record. `write` stores it."""
        self.records[record.digest] = record
        self._used_s[record.digest] = (time.time(), time.time())

    def name(self, record: ImageRecord, reference: str, is_kept: bool) -> ImageRecord | None:
        """Point a reference at an image. Return the image that had the reference before, if any."""
        older = self._by_name.get(reference)
        if older is not None and older is not record:
            self.remove_names(older, [reference])
        self._by_name[reference], record.names[reference] = record, is_kept
        return None if older is record else older

    def remove_names(self, record: ImageRecord, references: Iterable[str]) -> None:
        """Remove references from an image. The image itself stays."""
        for reference in tuple(references):
            del record.names[reference], self._by_name[reference]
            owner = split_owner(reference)[0]
            record.former_owners = [*(it for it in record.former_owners if it != owner), owner]

    def remove(self, record: ImageRecord) -> None:
        """Forget an image, and remove its files."""
        self.remove_names(record, record.names)
        del self.records[record.digest], self._used_s[record.digest]
        for suffix in ("json", "config"):
            self._path(record.digest, suffix).unlink(missing_ok=True)

    def write(self, digest: str, data: bytes, *, durable: bool) -> None:
        """Store an encoded record. Blocking."""
        write_atomically(self._path(digest, "json"), data, durable)
        if digest not in self.records:  # it was removed meanwhile
            self._path(digest, "json").unlink(missing_ok=True)

    def write_config(self, digest: str, data: bytes) -> None:
        """Store the configuration of an image."""
        write_atomically(self._path(digest, "config"), data, durable=False)

    def read_config(self, digest: str) -> bytes:
        """Return the configuration of an image.

        Raises:
            OSError: It cannot be read.
        """
        return self._path(digest, "config").read_bytes()

    def last_use_s(self, digest: str) -> float:
        """Return the wall clock time of an image's last use, or 0 if it is gone. Thread-safe."""
        return self._used_s.get(digest, (0.0, 0.0))[0]

    def touch(self, digest: str) -> None:
        """Record that an image is used now."""
        now_s, written_s = time.time(), self._used_s[digest][1]
        if now_s - written_s > _WRITE_EVERY_S:
            written_s = now_s
            with contextlib.suppress(OSError):
                os.utime(self._path(digest, "json"))
        self._used_s[digest] = (now_s, written_s)

    def _path(self, digest: str, suffix: str) -> Path:
        return self._directory / f"{digest.removeprefix('sha256:')}.{suffix}"
