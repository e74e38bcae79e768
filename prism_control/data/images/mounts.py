"""Resolves mounted images and snapshots that were not in the catalogue at a sandbox's creation.

Such a mount names a step of a history, an image or snapshot in another region, or a tag in a
registry. Its data is added to the catalogue before the sandbox starts, so that all copies of the
sandbox get the same data (docs/architecture.md).
"""

import asyncio
from weakref import WeakValueDictionary

from msgspec.structs import replace
from prism.image.v1 import image_pb2 as pb

from prism_contract.errors import PermissionDeniedError
from prism_contract.image_names import (
    SNAPSHOT,
    check_digest,
    short_name,
    split_owner,
    without_owner,
)
from prism_contract.names import shorten
from prism_control.calls.context import ApiContext, commit
from prism_control.data import records
from prism_control.data.copies import sources
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.steps import save_step
from prism_control.data.images.references import nearest_name
from prism_control.state.model import is_pending_or_starting
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave, Kind, PinMounts
from prism_daemon_base.objects import replaced_mount


class MountPins:
    """Serves FindImage with `to_mount` on the leader."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies
        #: By name: a lock that is held while a pulled image is added to the catalogue, so that
        #: concurrent nodes get the same object.
        self._name_locks = WeakValueDictionary[str, asyncio.Lock]()

    async def pin(self, reader: NodeRow, request: pb.FindImageRequest) -> None:
        """Pin an object for the sandboxes of a node that wait to mount a name.

        Raises:
            NotFoundError: No object has this name. The node may try a registry.
            PrismError: No sandbox of the node mounts it, or it cannot be used.
        """
        name = short_name(request.image)
        mounts = [
            (row.id, mount)
            for row in self._api.machine().sandboxes_on(reader.id)
            for mount in row.spec.image_mounts
            if is_pending_or_starting(row) and short_name(mount.image) == name
        ]
        if not mounts:
            plain = shorten(without_owner(name))
            raise PermissionDeniedError(f"{plain}: no sandbox of node {reader.name} mounts it")
        digests = (request.digest, "") if request.has_pulled else (request.digest,)
        waiting = tuple({key: None for key, it in mounts if not it.pin and it.digest in digests})
        # The mounts are pinned already, and the node will soon get the new assignments.
        if not waiting:
            return
        if request.has_pulled:
            await self._pin_pulled(reader, PinMounts(waiting, name, request.digest))
            return
        await self._look_up(
            reader, name, request.digest, waits_for_slow_regions=request.after_registry
        )
        await commit(self._api, PinMounts(waiting), 64 * len(waiting))

    async def _look_up(
        self, reader: NodeRow, name: str, digest: str, *, waits_for_slow_regions: bool
    ) -> None:
        """Create an object from a step, or import it from another region. Raises as `pin` does."""
        api = self._api
        note = ""
        if is_snapshot := name.startswith(SNAPSHOT):
            await save_step(api, name, self._copies.pulling, reader)
        if not api.machine().catalogue.to_mount(name, digest):
            imports = self._copies.imports
            note = await imports.look_up(
                name, reader, waits_for_slow_regions=waits_for_slow_regions or is_snapshot
            )
        catalogue = api.machine().catalogue
        if catalogue.to_mount(name, digest):
            return
        if catalogue.reference_of(name):
            raise replaced_mount(name)
        error = sources.not_found(name, note)
        if not is_snapshot and (similar := nearest_name(api.machine(), name)):
            error.metadata["similar"] = f"did you mean {similar}?"
        raise error

    async def _pin_pulled(self, reader: NodeRow, command: PinMounts) -> None:
        """Add an image that a node has pulled to the catalogue, unless it is there already."""
        api = self._api
        name = command.name
        digest = command.digest
        check_digest(digest)
        size_bytes = 64 * len(command.sandbox_ids)
        async with self._name_locks.setdefault(name, asyncio.Lock()):
            if digest and api.machine().catalogue.to_mount(name, digest):
                await commit(api, command, size_bytes)
                return
            found = await sources.find_by_digest(api, split_owner(name)[0], digest, [reader])
            if name.startswith(SNAPSHOT) or not found:
                raise sources.not_found(name)
            content = found[0][0].content_digest
            layer_sizes = found[0][0].layer_sizes
            image = pb.Image(digest=digest, content_digest=content, size_bytes=sum(layer_sizes))
            async with records.leased(api) as lease:
                row = records.image_row(api, lease, name, image, reader)
                save = FinishSave(lease, (replace(row, kind=Kind.IMAGE, is_named=False),))
                await self._copies.quota.admit(
                    save, replace(command, save=save), size_bytes + row.row_bytes
                )
            api.memory.mark_for_replication([row.reference])
