"""The ids of volumes for clients."""

from prism.volume.v1 import volume_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.volumes import get_volume
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.names import shorten, validate_name


def public_id(project: str, name: str) -> str:
    """Return the id of a volume. It names the project, because requests for files do not."""
    return f"{project}.{name}" if project else name


def project_of(volume_id: str) -> str:
    """Return the project of a volume; empty means the default project.

    Raises:
        NotFoundError: The id does not begin with a valid name.
    """
    project = volume_id.rpartition(".")[0]
    try:
        return project and validate_name(project, "project")
    except InvalidArgumentError:
        raise NotFoundError(f"volume {shorten(volume_id)} was not found") from None


async def find_volume(connection: Connection, volume_id: str) -> pb.Volume:
    """Return a volume by its public id.

    Raises:
        NotFoundError: There is no such volume.
    """
    try:
        return await get_volume(connection, volume_id.rpartition(".")[2])
    except (NotFoundError, InvalidArgumentError):
        raise NotFoundError(f"volume {shorten(volume_id)} was not found") from None
