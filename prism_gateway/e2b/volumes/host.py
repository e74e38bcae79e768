"""The sandboxes in which the gateway reads and writes the files of volumes.

The files of a volume can be reached only through a sandbox that mounts it. So the first request
starts a small one, which serves the requests of all gateways, and ends a minute after the last one.
"""

from contextlib import suppress
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.volume.v1 import volume_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.lifecycle import start_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions, make_request
from prism_client.aio.watching import READY, wait_until
from prism_client.errors import ClientError
from prism_contract.errors import AlreadyExistsError, NotFoundError, PrismError, SandboxGoneError
from prism_contract.limits import MIB

#: Where the volume is in the sandbox.
DIRECTORY: Final = "/volume"
#: The idle timeout of such a sandbox. Until then, further requests use the same one.
_IDLE_S: Final = 60.0
#: How often a request tries to find or start the sandbox before it fails.
_ATTEMPTS: Final = 3
#: A sandbox in another state will not become ready by itself, so it is replaced.
_USABLE: Final = (
    pb.SANDBOX_STATE_QUEUED,
    pb.SANDBOX_STATE_PENDING,
    pb.SANDBOX_STATE_SCHEDULED,
    pb.SANDBOX_STATE_STARTING,
    READY,
)


def _name(volume: volume_pb2.Volume) -> str:
    return f"files-{volume.id}"


async def open_volume(connection: Connection, volume: volume_pb2.Volume, image: str) -> pb.Sandbox:
    """Return a sandbox that mounts a volume.

    Args:
        connection: A connection to the project of the volume.
        volume: The volume.
        image: Image of the sandbox. It needs `chown`, `chmod` and `ln`.
    """
    error: PrismError = NotFoundError(f"the sandbox of volume {volume.name} does not start")
    for _ in range(_ATTEMPTS):
        try:
            if found := await _find(connection, volume):
                return await wait_until(connection, found, READY)
            options: SandboxOptions = {
                "name": _name(volume),
                "volumes": {volume.name: DIRECTORY},
                "idle_timeout": _IDLE_S,
                "cpu": 0.5,
                "memory": 128 * MIB,
                "history": 0,
            }
            _, started = await start_sandbox(connection, make_request(image, options))
        except (AlreadyExistsError, ClientError, SandboxGoneError) as found_error:
            # Another request has just started one, or it ended at this moment.
            error = found_error
        else:
            return started
    raise error


async def _find(connection: Connection, volume: volume_pb2.Volume) -> pb.Sandbox | None:
    try:
        found = await sandboxes.get(SandboxRef(connection, _name(volume)))
    except NotFoundError:
        return None
    if found.name != _name(volume) or found.state == pb.SANDBOX_STATE_DELETED:
        return None
    if found.state not in _USABLE:
        # By id: another request may already have started a replacement with the same name.
        await _delete(connection, found.id)
        return None
    return found


async def close(connection: Connection, volume: volume_pb2.Volume) -> None:
    """Delete the sandbox of a volume, if there is one, and wait until it has ended."""
    await _delete(connection, _name(volume))


async def _delete(connection: Connection, sandbox: str) -> None:
    with suppress(NotFoundError, SandboxGoneError):
        await sandboxes.delete(SandboxRef(connection, sandbox), wait=True)
