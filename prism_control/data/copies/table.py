"""Tracks the transfers to nodes. A node may read only what its sandboxes and pulls refer to.

Agents only call the leader, so one table in its memory sees all pulls. After a change of the
leader, the pulls begin again.
"""

import contextlib
from collections.abc import Iterator

from prism_contract.downloads import owned_downloads
from prism_contract.image_names import short_name
from prism_contract.names import HOST_IMAGE, generate_id
from prism_control.calls.context import ApiContext
from prism_control.data.copies.first_pulls import FirstPulls
from prism_control.data.copies.imports import RegionImports
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.quota import StoredQuota
from prism_control.data.recordings import versions_of
from prism_control.state.machine import Machine
from prism_control.state.model import image_to_start_from, is_pending_or_starting


class CopyTable:
    """The transfers to nodes: pulls, first pulls from registries, and copies from other regions.

    Args:
        api: This control node.
        quota: Checks the quotas of projects.
        regions: Calls the other regions.
    """

    def __init__(self, api: ApiContext, quota: StoredQuota, regions: OtherRegions) -> None:
        self._api = api
        self.quota = quota
        self.regions = regions
        self.imports = RegionImports(api, quota, regions, self._waits)
        self.first_pulls = FirstPulls(api, lambda node_id: self.needs(api.machine(), node_id))
        #: By a random id: the id of the node, and the reference with its owner.
        self._pulls: dict[str, tuple[str, str]] = {}

    @contextlib.contextmanager
    def pulling(self, node_id: str, reference: str) -> Iterator[None]:
        """Let a node read an object or a tag during the block, as if a sandbox needed it."""
        key = generate_id("pull")
        self._pulls[key] = node_id, reference
        try:
            yield
        finally:
            del self._pulls[key]

    def needs(
        self, machine: Machine, node_id: str, *, with_started: bool = False
    ) -> dict[str, list[str]]:
        """Return the objects and short tags that a node needs, with the ids of sandboxes or pulls.

        Sandboxes that have started count only if `with_started` is set.
        """
        sandboxes = machine.sandboxes_on(node_id)
        uses = [(key, image) for key, (node, image) in self._pulls.items() if node == node_id]
        uses += (
            (row.id, image_to_start_from(row)) for row in sandboxes if is_pending_or_starting(row)
        )
        uses += ((row.id, row.restore.pin) for row in sandboxes if row.restore is not None)
        uses += ((row.id, row.pin or row.spec.image) for row in sandboxes if with_started)
        uses += (
            (row.id, mount.pin or mount.image)
            for row in sandboxes
            for mount in row.spec.image_mounts
            if mount.pin or is_pending_or_starting(row)
        )
        # A sandbox reads its recording for as long as it runs.
        for text, key in {row.spec.downloads: row.id for row in sandboxes}.items():
            if (downloads := owned_downloads(text)).recording:
                versions = versions_of(machine, downloads.owner, downloads.recording)
                uses += ((key, row.reference) for row in versions)
        rows = machine.catalogue.rows
        known = [(key, rows[it]) for key, it in uses if it in rows]
        uses += (
            (key, it.reference) for key, row in known for it in machine.catalogue.bases_of(row)
        )
        needs: dict[str, list[str]] = {}
        for key, image in uses:
            while image not in ("", HOST_IMAGE):
                needs.setdefault(short_name(image), []).append(key)
                image = row.parent if (row := machine.catalogue.rows.get(image)) else ""
        return needs

    def _waits(self, node_id: str, key: str) -> bool:
        """Return whether a sandbox or a pull still waits for its data on a node."""
        row = self._api.machine().sandbox_by_id(key)
        return (
            key in self._pulls
            if row is None
            else is_pending_or_starting(row) and row.node_id == node_id
        )
