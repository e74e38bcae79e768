"""A snapshot's record, and the errors of snapshots."""

import errno
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Self, cast

import msgspec

from prism_agent.data.chunks.blob import blake3_digest
from prism_agent.data.disks.user import DiskUser
from prism_agent.data.images.grants import ImageForm
from prism_agent.data.images.image import Image
from prism_agent.data.workers.jobs import (
    Form,
    form_of,
)
from prism_contract import errors
from prism_contract.image_names import SNAPSHOT
from prism_contract.reasons import BY_SANDBOX


class SnapshotError(errors.PrismError):
    """A snapshot cannot be created or used."""

    reason = "SNAPSHOT_FAILED"


class SnapshotDiskFullError(SnapshotError, errors.DiskFullError):
    """The node's disk has no space for the snapshot."""

    reason = "SNAPSHOT_DISK_FULL"


class SnapshotQuotaError(SnapshotError, errors.QuotaExceededError):
    """The snapshot is larger than its project's remaining quota."""

    reason = "QUOTA_EXCEEDED"


class SnapshotNotFoundError(SnapshotError, errors.NotFoundError):
    """The snapshot does not exist."""

    reason = "SNAPSHOT_NOT_FOUND"


class SnapshotUnusableError(SnapshotError, errors.WrongStateError):
    """The snapshot does not fit this node."""

    reason = "SNAPSHOT_UNUSABLE"


class Snapshot(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The record of a snapshot. The field names are part of the file format."""

    #: The id of this copy. It differs from node to node.
    id: str
    #: The id of the object, with the owner in front: evals.17/@….
    name: str
    #: A prism.snapshot.v1.SnapshotKind.
    kind: int = 0
    #: Reference of the sandbox's image, and its digest; the digest of `host` is empty.
    image: str
    image_digest: str = ""
    #: Digest of all data of that image on the node that created the snapshot.
    image_content_digest: str = ""
    image_bytes: int = 0
    #: On a replica: the reference of the object with the snapshot's image.
    image_object: str = ""
    #: Directories of the image `host` on the node that created the snapshot, in their order.
    host_directories: tuple[str, ...] = ()
    #: Size of the sandbox's disk, and of the saved data.
    disk_bytes: int
    data_bytes: int
    #: The id and the size of each layer, the lowest first.
    layers: tuple[tuple[str, int], ...] = ()
    #: Whether its one layer is the disk and the memory of a virtual machine (`machines.py`).
    is_machine: bool = False
    #: As in `saving.Saved`; `added_to` is a `content_digest`.
    needs_disk: bool = False
    hole_bytes: int = 0
    file_bytes: int = 0
    added_bytes: int = 0
    added_to: str = ""
    #: Whether some chunks of its layers may be only on other nodes.
    is_partial: bool = False
    #: For a saved machine: the machine type that a node must support, and the size of its memory.
    memory_format: str = ""
    memory_bytes: int = 0
    why_no_memory: str = ""
    sandbox_id: str
    sandbox_name: str
    #: The `name` of the snapshot from which the sandbox was started; empty if there is none.
    parent: str = ""
    create_time_s: float
    #: Wall clock time of its removal; 0 means that it stays.
    expire_time_s: float = 0.0
    #: Serialized prism.sandbox.v1.SandboxSpec of the sandbox.
    spec: bytes
    #: Whether this is a replica of a snapshot that another node created.
    is_copy: bool = False

    @property
    def reference(self) -> str:
        """The reference to the snapshot in a sandbox's spec."""
        return f"{SNAPSHOT}{self.name}"

    @property
    def blobs(self) -> tuple[str, ...]:
        """The ids of its layers, the lowest first."""
        return tuple(blob_id for blob_id, _ in self.layers)

    @property
    def stack(self) -> tuple[str, ...]:
        """The `blobs` below the disk of a copy: all but the blob of `memory.py`."""
        return self.blobs[:-1] if self.memory_format and not self.is_machine else self.blobs

    @property
    def owner(self) -> str:
        """The owner in its name."""
        return self.name.rpartition("/")[0]


def layers_digest(blobs: Iterable[str]) -> str:
    """Return the `content_digest` of the snapshot with these layers."""
    return blake3_digest(" ".join(blobs).encode())


def key_of(reference: str) -> str:
    """Return the name in a `Snapshot.reference`; empty if it is the reference of an image."""
    return reference.removeprefix(SNAPSHOT) if reference.startswith(SNAPSHOT) else ""


def plain_name(name: str) -> str:
    """Return the name of a snapshot as its users know it: without the owner."""
    return name.rpartition("/")[2]


@dataclass(frozen=True, slots=True)
class SourceDisk:
    """The disk of a sandbox that is not starting, stopping or pausing.

    Attributes:
        path: The disk.
        guest: The guest that uses it; None means that the sandbox is stopped.
        stop: Set when the sandbox must stop or be deleted. A copy then ends early.
        is_of_guest: Whether only the sandbox's own kernel may mount it.
        layers: The ids of the snapshot layers below the disk, as in the sandbox's `Record`.
        key: Identifies the disk: `Record.disk_key`.
        image: The image below `layers`. A disk without layers can be read without it.
        needed: Only for a diff: the paths on the disk whose data it needs (see `Digester`).
        may_omit: Whether the tree may have `OMITTED` directories.
    """

    path: Path
    guest: DiskUser | None
    stop: threading.Event
    is_of_guest: bool = False
    layers: tuple[str, ...] = ()
    key: str = ""
    image: Image | None = None
    needed: tuple[bytes, ...] | None = None
    may_omit: bool = False


@form_of(SourceDisk)
class SourceDiskForm(Form):
    """A `SourceDisk` for a worker. The guest stays in the agent, behind `DiskAccess`."""

    path: Path
    has_guest: bool
    stop: threading.Event
    is_of_guest: bool
    layers: tuple[str, ...]
    key: str
    image: ImageForm | None
    needed: tuple[bytes, ...] | None
    may_omit: bool

    @classmethod
    def of(cls, disk: SourceDisk) -> Self:
        """Describe a disk."""
        return cls(
            path=disk.path,
            has_guest=disk.guest is not None,
            stop=disk.stop,
            is_of_guest=disk.is_of_guest,
            layers=disk.layers,
            key=disk.key,
            image=ImageForm.of(disk.image) if disk.image else None,
            needed=disk.needed,
            may_omit=disk.may_omit,
        )

    def build(self) -> SourceDisk:
        """Return the disk for a job, which can only compare its guest with None."""
        return SourceDisk(
            path=self.path,
            guest=cast("DiskUser", object()) if self.has_guest else None,
            stop=self.stop,
            is_of_guest=self.is_of_guest,
            layers=self.layers,
            key=self.key,
            image=self.image.build() if self.image else None,
            needed=self.needed,
            may_omit=self.may_omit,
        )


def explain(name: str, error: OSError) -> SnapshotError:
    """Return the error for the user whose snapshot failed."""
    text = f"snapshot {plain_name(name)}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return SnapshotDiskFullError(text)
    # It is too large, a command does not read its input, or a program cannot be saved.
    is_by_sandbox = error.errno in (errno.E2BIG, errno.EFBIG, errno.EINPROGRESS, errno.ETXTBSY)
    return SnapshotError(text, metadata=BY_SANDBOX if is_by_sandbox else None)
