"""The volumes of a project."""

from prism.volume.v1 import volume_pb2 as pb

from prism_client.aio.connection import Connection


async def create_volume(
    connection: Connection, name: str, size_bytes: int = 0, *, network_storage: bool = False
) -> pb.Volume:
    """Create a volume, or return the one with the same name and settings."""
    request = pb.CreateVolumeRequest(
        name=name, size_bytes=size_bytes, network_storage=network_storage
    )
    return await connection.call(lambda stubs: stubs.volumes.CreateVolume, request)


async def list_volumes(connection: Connection) -> list[pb.Volume]:
    """Return all volumes of a cluster, in order of their names."""
    pages = connection.pages(lambda stubs: stubs.volumes.ListVolumes, pb.ListVolumesRequest())
    return [volume async for page in pages for volume in page.volumes]


async def get_volume(connection: Connection, name: str) -> pb.Volume:
    """Return a volume."""
    request = pb.GetVolumeRequest(name=name)
    return await connection.call(lambda stubs: stubs.volumes.GetVolume, request)


async def delete_volume(connection: Connection, name: str) -> None:
    """Delete a volume that no sandbox uses, with its files."""
    request = pb.DeleteVolumeRequest(name=name)
    await connection.call(lambda stubs: stubs.volumes.DeleteVolume, request)
