"""The rows and commands of the catalogue: objects, their names, and leases.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

from prism_contract.image_names import SNAPSHOT, parse_step_name, split_owner, without_owner
from prism_control.state.nodes import Inventory

#: Estimated memory of a row without its details and lists.
_ROW_BYTES: Final = 1024
#: Estimated memory of each entry of `layers` and `replaces`.
_ITEM_BYTES: Final = 256


class Kind(enum.IntEnum):
    """The kind of an object. Snapshot kinds are numbered as in prism.snapshot.v1.SnapshotKind."""

    SNAPSHOT = 0
    #: The files from which forks start.
    FORK = 1
    #: The disk and the memory of a sandbox that is paused to disk.
    PAUSED = 2
    #: A template whose program is already running. The gateway can build it again.
    TEMPLATE = 3
    #: The files after one step of a history, for the sandboxes that start from them. Its
    #: replicas are those of its log, from which each node makes its own layers.
    STEP = 5
    #: An image that was imported, committed or built.
    IMAGE = 10
    #: An image that an operator has pulled for all projects.
    PULLED = 11
    #: The base image of snapshots, pulled from a registry or from another region. It has no name.
    BASE = 12
    #: An image after a slow step of a build. Nodes may evict it.
    BUILD_CACHE = 13
    #: A version of a recording.
    RECORDING = 14


#: Objects that belong to sandboxes. Users can look them up by name, but the name does not protect
#: them from garbage collection.
SANDBOX_OWNED_KINDS: Final = frozenset({Kind.FORK, Kind.PAUSED})
_TEMPORARY: Final = frozenset({Kind.FORK, Kind.BASE, Kind.BUILD_CACHE})


class SavedRow(Struct, frozen=True, array_like=True, gc=False):
    """An object: a snapshot or an image that the cluster keeps. Its data never changes.

    Attributes:
        reference: Its id with its owner; see `prism_daemon_base.objects`.
        name: The short name of the image, or snapshot://NAME, with an owner prefix.
        id: The id that clients see: the digest of the image, or the id of the snapshot.
        content_digest: As in prism.image.v1.Image or prism.snapshot.v1.Snapshot.
        node_id: The node that had the first replica.
        copies: How many replicas it should have. Objects that need it can ask for more; see
            `state.needs`.
        origin: The region in which the object was created, if that is another region. Then the
            object is only a cached copy here.
        expire_ms: When its name is removed; 0 means never.
        details: For a snapshot: its prism.snapshot.v1.Snapshot, encoded, without the replicas.
            For a recording: a prism.recording.v1.Recording with only `not_recorded`.
        request_id: For a snapshot: the request id of the call that has created it.
        sandbox_id: The sandbox of a snapshot.
        previous: For a snapshot: the reference of a snapshot that probably shares most chunks with
            it. For an image: the reference of an equal image that `node_id` also has.
        parent: The reference of the object that it needs: the image of a snapshot. Empty: none.
        is_named: Whether `name` still points to it.
        stream: For a step: the id of its stream.
        mounted: For a snapshot: the references of the objects that its sandbox had mounted.
        log_id: For a step: the log that its stream names.
        layers: For a snapshot: the id and the size of each layer.
        save_ms: For a snapshot: when its node has saved it.
        added_to: As in prism.snapshot.v1.Snapshot, and so are `added_bytes` and `programs`.
        replaces: The references of older objects whose data it contains. They stop counting for
            the quota, and lose their names when this object has as many replicas.
        base: For a step: the reference of the snapshot whose data the log does not repeat.
    """

    reference: str
    name: str
    kind: Kind
    id: str
    content_digest: str = ""
    size_bytes: int = 0
    create_ms: int = 0
    node_id: str = ""
    copies: int = 1
    origin: str = ""
    expire_ms: int = 0
    details: bytes = b""
    request_id: str = ""
    sandbox_id: str = ""
    previous: str = ""
    parent: str = ""
    is_named: bool = True
    stream: str = ""
    mounted: tuple[str, ...] = ()
    log_id: str = ""
    layers: tuple[tuple[str, int], ...] = ()
    save_ms: int = 0
    added_to: str = ""
    added_bytes: int = 0
    programs: tuple[str, ...] = ()
    replaces: tuple[str, ...] = ()
    base: str = ""

    @property
    def owner(self) -> str:
        """The owner in the reference."""
        return split_owner(self.reference)[0]

    @property
    def plain_name(self) -> str:
        """The name for messages: without the owner, and without snapshot://."""
        return without_owner(self.name).removeprefix(SNAPSHOT)

    @property
    def step_number(self) -> int:
        """For a step: its number in its history."""
        return (parse_step_name(self.plain_name) or ("", 0))[1]

    @property
    def pins(self) -> tuple[str, ...]:
        """The objects that it keeps besides its parent."""
        return (*self.mounted, self.base) if self.base else self.mounted

    @property
    def is_snapshot(self) -> bool:
        """Whether it is a snapshot, and not an image."""
        return self.kind < Kind.IMAGE

    @property
    def is_listed(self) -> bool:
        """Whether users find it by its name in the lists of snapshots and images."""
        return self.is_named and self.kind is not Kind.STEP

    @property
    def is_cache(self) -> bool:
        """Whether the object can be built or copied again, so that losing it loses no data."""
        return bool(self.origin) or self.kind in (Kind.BUILD_CACHE, Kind.TEMPLATE, Kind.STEP)

    @property
    def is_durable(self) -> bool:
        """Whether it is meant to survive the loss of a node."""
        if self.origin or self.kind in _TEMPORARY:
            return False
        # The other kinds that expire can be made again, but a run may depend on a user's snapshot.
        return self.kind is Kind.SNAPSHOT or not self.expire_ms

    @property
    def content(self) -> tuple[str, str]:
        """The two digests of an image. Several objects can have the same digests."""
        return self.id, self.content_digest

    @property
    def row_bytes(self) -> int:
        """About how much memory the row takes."""
        return (
            _ROW_BYTES + len(self.details) + _ITEM_BYTES * (len(self.layers) + len(self.replaces))
        )


class Lease(Struct, frozen=True, array_like=True, gc=False):
    """Permits a node to write objects that have no rows yet.

    Attributes:
        id: See `prism_daemon_base.objects`.
        holder: Identifies the call on the leader that holds the lease. The collector ends leases
            whose calls are no longer running.
        pin: The object from which the saved sandbox has started; empty if there is none.
        mounted: The objects that this sandbox mounts.
    """

    id: str
    holder: str
    pin: str = ""
    mounted: tuple[str, ...] = ()


class Series(Struct, frozen=True, array_like=True, gc=False):
    """The leases that one leader process has taken. Serves as the tombstone for all their objects.

    An object whose lease has ended, and which has no row, was removed or never committed.

    Attributes:
        count: The number of leases. They are numbered from 1.
        undecided: Numbers of leases that were open when writes were lost. Their saves may have
            been acknowledged.
    """

    id: str
    count: int = 0
    undecided: tuple[int, ...] = ()


class NodeReport(Struct, frozen=True, array_like=True, gc=False):
    """The latest inventory of a node, as stored in a snapshot of the state."""

    node_id: str
    inventory: Inventory


class BeginSave(Struct, frozen=True, array_like=True, gc=False, tag=130):
    """Takes the next lease of a series. Result: Leased.

    Attributes:
        sandbox_id: The sandbox that is saved, or empty. The lease protects the sandbox's image from
            garbage collection.
        salt: A text that becomes part of the id of the lease.
    """

    series: str
    holder: str
    sandbox_id: str = ""
    salt: str = ""


class FinishSave(Struct, frozen=True, array_like=True, gc=False, tag=131):
    """Adds objects, binds their names, and ends their lease. Result: Applied, or Refused.

    A new image takes over the name of an older image, but a new snapshot is refused if its name is
    taken. A copy from another region never takes over the name of an object that was created in
    this region. If the name of an image still points to the equal image `previous`, that image is
    kept with its replicas, and the new object is dropped.

    Attributes:
        base: The image of the snapshot in `rows`. It is added unless an object with the same
            content exists.
        is_recovery: A sandbox is restored from this step, so a full catalogue must not refuse it.
    """

    lease: str
    rows: tuple[SavedRow, ...]
    base: SavedRow | None = None
    is_recovery: bool = False


class EndLeases(Struct, frozen=True, array_like=True, gc=False, tag=132):
    """Aborts saves. Nodes delete the data that they have written for them. Result: Applied."""

    leases: tuple[str, ...]


class RemoveNames(Struct, frozen=True, array_like=True, gc=False, tag=133):
    """Removes the names of objects. Result: Applied, or Refused if none of them has a name."""

    references: tuple[str, ...]


class PinSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=134):
    """Pins the image of each sandbox that was created before its image existed. Result: Applied."""

    sandbox_ids: tuple[str, ...]


class PinMounts(Struct, frozen=True, array_like=True, gc=False, tag=136):
    """Resolves the names of mounts, and pins their objects. Result: Applied, or Refused.

    Attributes:
        name: The short name of the tag that the sandboxes' node has pulled, or empty.
        digest: The digest to which that node has resolved the tag.
        save: Adds that image as an object without a name; None means that the image is an object
            already.
    """

    sandbox_ids: tuple[str, ...]
    name: str = ""
    digest: str = ""
    save: FinishSave | None = None
