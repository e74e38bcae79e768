"""The timeout that operations of several subjects share."""

from typing import Final

from prism_client.aio.connection import Connection

#: Timeout for calls that copy a disk. Without reflinks, a node copies all data of the sandbox.
_COPY_TIMEOUT_S: Final = 600.0


def copy_timeout_s(connection: Connection) -> float:
    """Return the timeout of a call for which a node may have to copy, fetch or scan a disk."""
    return max(connection.timeout_s, _COPY_TIMEOUT_S)
