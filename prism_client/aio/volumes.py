"""The volumes of a cluster."""

from __future__ import annotations

from prism_client.aio.connection import Connection
from prism_client.aio.models import VolumeInfo
from prism_client.aio.operations.volumes import (
    create_volume,
    delete_volume,
    get_volume,
    list_volumes,
)
from prism_client.arguments import check_text, to_bytes


class AsyncVolumes:
    """The volumes of a cluster: named directories that outlive sandboxes.

    A sandbox uses them with the option `volumes`, which also creates volumes that do not exist.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self) -> list[VolumeInfo]:
        """Return all volumes, in order of their names."""
        return [VolumeInfo.from_proto(each) for each in await list_volumes(self._connection)]

    async def get(self, name: str) -> VolumeInfo:
        """Return a volume.

        Raises:
            NotFoundError: There is no volume with this name.
        """
        return VolumeInfo.from_proto(await get_volume(self._connection, check_text("name", name)))

    async def create(
        self, name: str, *, size: int | str = 0, network_storage: bool = False
    ) -> VolumeInfo:
        """Create a volume. If there is one with the same name and size already, return it.

        Args:
            name: Name: up to 63 characters a-z, 0-9 and "-".
            size: Limit for the files, in bytes or such as "20Gi". Default: 10 GiB.
            network_storage: Store the files on network storage, so that the volume survives the
                loss of a node. All nodes must mount it (`prism-agent --network-volumes`).

        Raises:
            AlreadyExistsError: A volume with this name exists, but has other settings.
            WrongStateError: The nodes have no network storage in common.
        """
        check_text("name", name)
        created = await create_volume(
            self._connection, name, to_bytes("size", size), network_storage=network_storage
        )
        return VolumeInfo.from_proto(created)

    async def delete(self, name: str) -> None:
        """Delete a volume with its files.

        Raises:
            NotFoundError: There is no volume with this name.
            WrongStateError: A sandbox uses it; the message names the sandbox.
        """
        await delete_volume(self._connection, check_text("name", name))
