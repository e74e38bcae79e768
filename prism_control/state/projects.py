"""Projects: their rows, their commands, and the index of the sandboxes of each one.

The rules for rows and commands of sandboxes apply here too. The default project has the empty name.
It always exists, and has a row only after one of its settings was changed.

Each project has its own indexes of names and request ids. A lookup names its project, so a
forgotten check finds nothing, and the answer is the same as for an object that does not exist. A
later project of the same name gets nothing of the earlier one.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct
from msgspec.structs import astuple

from prism_control.state.prefixes import PrefixIndex
from prism_control.state.specs import Spec

#: Share of the cluster that a project gets under contention, relative to that of others.
WEIGHT_DEFAULT: Final = 1
#: In `UpdateProject`: the value does not change.
UNCHANGED: Final = -1


class Quota(Struct, frozen=True, array_like=True, gc=False):
    """Limits for all sandboxes and volumes of a project together; 0 means no limit.

    A sandbox counts with its limits from its creation until it is DELETED, and a volume with its
    size. While it is SAVED, it counts no CPU and no devices, and its memory counts as disk space.

    Attributes:
        creates_per_second: Enforced by the leader before it proposes a create, not by the state
            machine.
        devices: The number of devices, of all kinds together.
        images: The limits for images and snapshots are enforced by the control nodes, not by the
            state machine.
    """

    sandboxes: int = 0
    cpu_millicores: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    creates_per_second: int = 0
    volumes: int = 0
    images: int = 0
    image_bytes: int = 0
    snapshots: int = 0
    snapshot_bytes: int = 0
    devices: int = 0


NO_QUOTA: Final = Quota()


class Placement(enum.StrEnum):
    """Which region gets a new sandbox, among those that have room for it."""

    #: The region that receives the request, even if the sandbox must wait there.
    HERE = "here"
    NEAREST = "nearest"
    CHEAPEST = "cheapest"
    MOST_FREE = "most-free"


class ProjectAmounts(Struct, frozen=True, array_like=True, gc=False):
    """The resources that a project's sandboxes and volumes use, named as in `Quota`."""

    sandboxes: int = 0
    cpu_millicores: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    devices: int = 0
    volumes: int = 0

    def plus(self, other: ProjectAmounts, sign: int = 1) -> ProjectAmounts:
        """Return the sum of two amounts, or their difference with sign −1."""
        both = zip(astuple(self), astuple(other), strict=True)
        return ProjectAmounts(*(left + sign * right for left, right in both))


def count_devices(spec: Spec) -> int:
    """Return the number of devices that a sandbox has, of all kinds together."""
    return sum(count for _, count in spec.devices)


def counted(spec: Spec, *, is_saved: bool = False) -> ProjectAmounts:
    """Return the resources of a sandbox that count towards the quota; see `Quota`."""
    if is_saved:
        return ProjectAmounts(disk_bytes=spec.disk_bytes + spec.memory_bytes)
    return ProjectAmounts(
        0, spec.cpu_millicores, spec.memory_bytes, spec.disk_bytes, count_devices(spec)
    )


class ProjectRow(Struct, frozen=True, array_like=True, gc=False):
    """One project.

    Attributes:
        request_id: Request id of its creation, so that a repeated request succeeds.
        create_revision: Unique among all projects, also among deleted ones.
        region: Id of the cluster in which it was created; empty means this one.
        regions: Patterns of the regions in which its sandboxes and data may be; empty means all.
        placement: For sandboxes whose request leaves the choice of the region to the cluster.
        id: Random, and the same in all regions; empty for the default project. Rights belong to
            the id, because a later project of the same name may belong to other people.
        downloads: The default download mode for new sandboxes that have a network.
        isolation: The weakest runtime that its sandboxes may have; empty means any.
        history_ms: The default retention of the history of new sandboxes; 0 means no history.
        restores: Whether new sandboxes are restored after the loss of their node by default.
        repeats: Whether new sandboxes get `repeat_with_network` by default.
    """

    name: str
    quota: Quota
    weight: int
    request_id: str
    create_ms: int
    create_revision: int
    revision: int
    region: str = ""
    regions: str = ""
    placement: Placement = Placement.HERE
    id: str = ""
    downloads: str = ""
    isolation: str = ""
    history_ms: int = 0
    restores: bool = False
    repeats: bool = False


class CreateProject(Struct, frozen=True, array_like=True, gc=False, tag=30):
    """Creates a project. Result: ProjectOk, or Refused (ALREADY_EXISTS, INVALID)."""

    request_id: str
    name: str
    quota: Quota
    weight: int
    regions: str = ""
    placement: Placement = Placement.HERE
    project_id: str = ""
    downloads: str = ""
    isolation: str = ""
    history_ms: int = 0
    restores: bool = False
    repeats: bool = False


class UpdateProject(Struct, frozen=True, array_like=True, gc=False, tag=31):
    """Changes a project. Result: ProjectOk, or Refused (NOT_FOUND, WRONG_STATE).

    Attributes:
        name: Empty: the default project.
        quota: The new limits; a limit that is UNCHANGED keeps its value.
        weight: The new weight, or UNCHANGED.
        regions, placement, downloads, isolation, history_ms, restores, repeats: As in `ProjectRow`;
            None means unchanged.
    """

    name: str
    quota: Quota
    weight: int
    regions: str | None = None
    placement: Placement | None = None
    downloads: str | None = None
    isolation: str | None = None
    history_ms: int | None = None
    restores: bool | None = None
    repeats: bool | None = None


class DeleteProject(Struct, frozen=True, array_like=True, gc=False, tag=32):
    """Deletes a project without sandboxes. Result: Applied, or Refused (NOT_FOUND, WRONG_STATE)."""

    name: str


class ProjectIndex:
    """The index of a project's sandboxes and their resource totals, derived from their rows.

    Each project has its own index, so a lookup cannot find a sandbox of another project.
    """

    def __init__(self) -> None:
        #: Ids of the sandboxes that are not DELETED, by name.
        self.names: dict[str, str] = {}
        #: Names and ids of the sandboxes that are not DELETED.
        self.prefixes = PrefixIndex()
        #: Sums of the limits of the sandboxes that are not DELETED: CPU, memory, disk, devices.
        self._counted = (0, 0, 0, 0)
        #: Memory that the rows of these sandboxes take; see `sizes`.
        self.row_bytes = 0
        self.quota = NO_QUOTA
        self.isolation = ""
        #: The volumes of the project, and the sum of their sizes.
        self.volume_count = 0
        self.volume_bytes = 0
        #: Prefix that gives the request ids of each project their own namespace. No request
        #: id contains a space, and a later project of the same name has another prefix.
        self.request_prefix = ""

    def set_row(self, row: ProjectRow) -> None:
        """Apply a new row of the project."""
        # A create skips the quota check if `quota` is the object NO_QUOTA itself.
        self.quota = NO_QUOTA if row.quota == NO_QUOTA else row.quota
        self.isolation = row.isolation
        self.request_prefix = f"{row.create_revision} " if row.name else ""

    @property
    def used(self) -> ProjectAmounts:
        """The resources that count towards the project's quota.

        Any thread may read this. If the state changes at the same moment, the result can miss some
        sandboxes.
        """
        cpu, memory, disk, devices = self._counted
        disk += self.volume_bytes
        return ProjectAmounts(len(self.names), cpu, memory, disk, devices, self.volume_count)

    def count_volume(self, size_bytes: int, sign: int) -> None:
        """Add a volume to the sums, or remove it with sign −1."""
        self.volume_count += sign
        self.volume_bytes += sign * size_bytes

    def count(self, spec: Spec, sign: int, *, is_saved: bool = False) -> None:
        """Add the limits of a sandbox to the sums, or subtract them with sign −1."""
        cpu, memory, disk, devices = self._counted
        if is_saved:
            disk += sign * counted(spec, is_saved=True).disk_bytes
            self._counted = (cpu, memory, disk, devices)
            return
        self._counted = (
            cpu + sign * spec.cpu_millicores,
            memory + sign * spec.memory_bytes,
            disk + sign * spec.disk_bytes,
            devices + sign * count_devices(spec) if spec.devices else devices,
        )
