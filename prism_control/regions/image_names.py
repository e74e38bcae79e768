"""The names of the images that each region has saved, as hashes.

Without them, the name of an image in an unreachable region would be looked up in a registry, where
it can belong to somebody else.
"""

import hashlib
from collections.abc import Iterable

from prism_contract.image_names import SHARED, project_of_owner, split_owner
from prism_control.state.machine import Machine
from prism_control.state.objects import Kind
from prism_control.state.regions import RegionRow


def own_images(machine: Machine) -> tuple[int, ...]:
    """Return the hashes of this region's own images that a registry could have too."""
    rows = (it for it in machine.catalogue.rows.values() if it.kind is Kind.IMAGE)
    names = (split_owner(it.name) for it in rows if it.is_named and not it.origin)
    public = (it for it in names if not it[1].startswith("localhost/"))
    return tuple(sorted(_hash(machine, owner, plain) for owner, plain in public))


def is_saved_in(machine: Machine, regions: Iterable[RegionRow], name: str) -> bool:
    """Return whether one of some regions has reported an image for a short name with its owner."""
    owner, plain = split_owner(name)
    hashes = {_hash(machine, each, plain) for each in (owner, SHARED)}
    copies = (machine.region_access(it.cluster_id) for it in regions)
    return any(it is not None and not hashes.isdisjoint(it.images) for it in copies)


def _hash(machine: Machine, owner: str, plain: str) -> int:
    # A project has another owner in each region, but the same id.
    project = "*" if owner == SHARED else machine.project_id(project_of_owner(owner))
    return int.from_bytes(hashlib.sha256(f"{project} {plain}".encode()).digest()[:6])
