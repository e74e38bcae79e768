"""Leases for sandboxes, so that they do not outlive this process, even if it is killed."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.arguments import positive_duration
from prism_client.sync import event_loop

#: Length of a lease: the cluster deletes a sandbox after this time, unless this process renews the
#: lease.
LEASE_S: Final = 900.0
#: How long sandboxes are kept if the user wants to inspect them afterwards.
KEPT_S: Final = 24 * 3600.0
#: Time between two renewals of a lease.
_RENEWAL_S: Final = 120.0

_log = logging.getLogger(__name__)


class Leases:
    """Renews the leases (TTLs) of sandboxes as long as this process runs.

    Create the sandboxes with `ttl=LEASE_S`. If the process is killed, or its machine is lost, the
    leases expire, and the cluster deletes the sandboxes. Each lease has its own task, so a slow
    renewal delays no other. The tasks run in the SDK's thread, as the caller's loop may be busy.

    Args:
        connect: Returns the connection for the renewals. It is called in the SDK's thread.
        interval_s: Time between two renewals of a lease.
    """

    def __init__(
        self, connect: Callable[[], Connection] = Connection.shared, interval_s: float = _RENEWAL_S
    ) -> None:
        self._connect = connect
        self._interval_s = interval_s
        self._renewals: dict[str, Future[None]] = {}

    def add(self, sandbox_id: str) -> None:
        """Renew the lease of a sandbox from now on."""
        if sandbox_id not in self._renewals:
            self._renewals[sandbox_id] = event_loop.current().submit(self._renew(sandbox_id))

    def remove(self, sandbox_id: str) -> None:
        """Stop renewing a lease, because the sandbox was deleted or gets another TTL."""
        if (renewal := self._renewals.pop(sandbox_id, None)) is not None:
            renewal.cancel()

    def clear(self) -> list[str]:
        """Stop renewing all leases, and return the ids of the sandboxes."""
        sandbox_ids = sorted(self._renewals)
        for each in sandbox_ids:
            self.remove(each)
        return sandbox_ids

    async def _renew(self, sandbox_id: str) -> None:
        ttl = positive_duration("ttl", LEASE_S)
        while True:
            await asyncio.sleep(self._interval_s)
            # `Sandbox.update` would first wait until the sandbox has started.
            request = pb.UpdateSandboxRequest(ttl=ttl)
            try:
                await sandboxes.update(SandboxRef(self._connect(), sandbox_id), request)
            except PrismError as error:
                # The next renewal comes long before the lease expires.
                _log.info("The lease of sandbox %s was not renewed: %s", sandbox_id, error)
