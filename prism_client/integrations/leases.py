"""Leases for sandboxes, so that they do not outlive this process, even if it is killed."""

import logging
import threading
import time
from typing import Final

from prism_client import Prism, PrismError

#: Length of a lease: the cluster deletes a sandbox after this time, unless this process renews the
#: lease.
LEASE_S: Final = 900.0
#: How long sandboxes are kept if the user wants to inspect them afterwards.
KEPT_S: Final = 24 * 3600.0
#: Time between two renewals of all leases of this process.
_RENEWAL_S: Final = 120.0

_log = logging.getLogger(__name__)


class Leases:
    """Renews the leases (TTLs) of sandboxes as long as this process runs.

    Create the sandboxes with `ttl=LEASE_S`. If the process is killed, or its machine is lost, the
    leases expire, and the cluster deletes the sandboxes. A thread renews the leases, so that they
    do not depend on an event loop that may be busy.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sandboxes: set[str] = set()
        self._is_running = False

    def add(self, sandbox: str) -> None:
        """Renew the lease of a sandbox from now on.

        Args:
            sandbox: The sandbox's id.
        """
        with self._lock:
            self._sandboxes.add(sandbox)
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="prism-leases", daemon=True).start()

    def remove(self, sandbox: str) -> None:
        """Stop renewing a lease, because the sandbox was deleted or gets another TTL."""
        with self._lock:
            self._sandboxes.discard(sandbox)

    def clear(self) -> list[str]:
        """Stop renewing all leases, and return the ids of the sandboxes."""
        with self._lock:
            sandboxes = sorted(self._sandboxes)
            self._sandboxes = set()
        return sandboxes

    def _run(self) -> None:
        with Prism() as prism:
            while True:
                time.sleep(_RENEWAL_S)
                with self._lock:
                    sandboxes = sorted(self._sandboxes)
                    if not sandboxes:
                        self._is_running = False
                        return
                for sandbox in sandboxes:
                    self._renew(prism, sandbox)

    def _renew(self, prism: Prism, sandbox: str) -> None:
        if sandbox not in self._sandboxes:
            return
        try:
            prism.connect(sandbox).update(ttl=LEASE_S)
        except PrismError as error:
            # The next renewal comes long before the lease expires.
            _log.info("The lease of sandbox %s was not renewed: %s", sandbox, error)
