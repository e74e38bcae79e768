"""Regions: clusters that work together, and the copies of each other's tokens and projects.

Each region has its own state and works alone. It keeps a copy of the tokens and projects of each
other region, as that region has them. So nothing has to be agreed on, and only the region in which
a token or a project was created can change it. But each region can revoke each
token.

With one managing region, or one Raft over all regions, nobody could create a token while a region
or a majority is away. Merging changes later could delete a project here that gets sandboxes there.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from prism_control.state.projects import Placement, ProjectAmounts, Quota
from prism_control.state.tokens import TokenRow

#: Name of the secret with which this cluster authenticates to other regions.
REGION_KEY: Final = "/region"
#: Maximum number of rows, including regions that have left. Each region polls all the others.
REGIONS_MAX: Final = 250
#: The first command version with `RegionAccess.images`.
IMAGE_NAMES_VERSION: Final = 3


class RegionRow(Struct, frozen=True, array_like=True, gc=False):
    """A cluster that is a region. All regions have the same rows.

    Attributes:
        api: The API addresses of its control nodes.
        digest: SHA-256 of the secret with which the region authenticates.
        change_ms: When the row was changed, by the clock of the region that has changed it.
        is_gone: The region has left. The row stays as a tombstone, so that no other region adds it
            again.
        authority: The certificate of its authority in PEM; empty means that it does not use TLS.
    """

    name: str
    cluster_id: str
    api: tuple[str, ...]
    digest: bytes
    change_ms: int
    is_gone: bool = False
    authority: bytes = b""


class SharedProject(Struct, frozen=True, array_like=True, gc=False):
    """A project that was created in another region; the fields are those of `ProjectRow`."""

    name: str
    quota: Quota
    weight: int
    regions: str = ""
    #: A text, because a later release may know more values.
    placement: str = Placement.HERE.value
    create_ms: int = 0
    #: Empty if the region has only inherited the project from a region that has left.
    request_id: str = ""
    id: str = ""
    downloads: str = ""
    isolation: str = ""
    history_ms: int = 0
    restores: bool = False
    repeats: bool = False


class RegionAccess(Struct, frozen=True, array_like=True, gc=False, tag=57):
    """Replaces the copy of a region's tokens and projects. Result: Applied.

    Attributes:
        cluster_id: The region.
        confirm_ms: When the region has sent them, by the clock of this cluster.
        used: See `SetRegionUse`. This command does not change it.
        needs_tokens: Whether calls to that region need a token. Then calls to this region need one
            too, permanently.
        revoked: Ids of the tokens of other regions that were revoked there.
        is_suspended: Its tokens are refused, because it has not answered for a long time.
        images: See `prism_control.regions.image_names`.
    """

    cluster_id: str
    tokens: tuple[TokenRow, ...] = ()
    projects: tuple[SharedProject, ...] = ()
    confirm_ms: int = 0
    used: tuple[tuple[str, ProjectAmounts], ...] = ()
    needs_tokens: bool = False
    revoked: tuple[str, ...] = ()
    is_suspended: bool = False
    images: tuple[int, ...] = ()


class SetRegionUse(Struct, frozen=True, array_like=True, gc=False, tag=59):
    """Replaces the usage of projects in another region, by project id. Result: Applied."""

    cluster_id: str
    used: tuple[tuple[str, ProjectAmounts], ...]


class PassOn(Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Records that another region creates a sandbox. The other fields are as in `CreateSandbox`.

    Result: Refused (PASSED_ON); or the first result for the request id, if there is one.
    """

    request_id: str
    fingerprint: bytes
    region: str
    project: str = ""


class LeaveRegions(Struct, frozen=True, array_like=True, gc=False, tag=58):
    """Forgets all regions. Their projects now belong to this cluster. Result: Applied."""


class PutRegions(Struct, frozen=True, array_like=True, gc=False, tag=56):
    """Adds rows of regions, if they are newer than the known ones. Result: Applied."""

    regions: tuple[RegionRow, ...]
