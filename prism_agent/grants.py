"""The grants of this node: which clients may call it without a control node (docs/adr/0079).

Invariant: a grant works only during the lease of this node, and only if no renewal of the lease has
reported its credential as revoked.
"""

import asyncio
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from prism_contract.limits import GRANTS_MAX, project_limit
from prism_daemon_base.caller import Caller
from prism_daemon_base.direct_ports import greet, new_secret

#: How long an unused grant is kept. The leader checks its credential with each renewal.
_IDLE_S: Final = 600.0
#: The same for a grant to one port. It is shorter, because each URL has a grant of its own.
_PORT_IDLE_S: Final = 15.0
#: The lease also runs during a stall, which one long timer of the event loop would not count.
_WATCH_INTERVAL_S: Final = 1.0


@dataclass(slots=True, eq=False)
class Grant:
    """The permission of one identity."""

    caller: Caller
    secret: bytes = field(default_factory=new_secret, repr=False)
    #: Monotonic time of the last use.
    used_s: float = field(default_factory=time.monotonic)
    #: For each call or connection in progress, a function that ends it.
    uses: dict[object, Callable[[], object]] = field(default_factory=dict)

    def interrupt(self) -> None:
        """End all calls and connections."""
        for end in tuple(self.uses.values()):
            end()


class Grants:
    """The grants, which exist only in memory. All clients with the same token share one."""

    def __init__(self) -> None:
        self._by_caller: dict[Caller, Grant] = {}
        #: The keys are hashes, so the time of a lookup tells nothing about a secret.
        self._by_greeting: dict[bytes, Grant] = {}
        self._lease_until_s = float("-inf")
        self._expiry: asyncio.TimerHandle | None = None

    def add(self, caller: Caller) -> Grant | None:
        """Return the grant of an identity; None if its project has too many."""
        if (grant := self._by_caller.get(caller)) is None:
            total = len(self._by_caller)
            own = sum(each.project == caller.project for each in self._by_caller)
            if total >= GRANTS_MAX or own >= project_limit(GRANTS_MAX, total - own):
                return None
            grant = self._by_caller[caller] = Grant(caller)
            self._by_greeting[greet(grant.secret)] = grant
        grant.used_s = time.monotonic()
        return grant

    def find(self, greeting: bytes) -> Grant | None:
        """Return the valid grant whose secret has this hash, or None."""
        grant = self._by_greeting.get(greeting)
        now_s = time.monotonic()
        if grant is None or now_s >= self._lease_until_s:
            return None
        grant.used_s = now_s
        return grant

    def may_connect(self, greeting: bytes) -> bool:
        """Return whether this is the hash of a grant for calls, also while there is no lease."""
        grant = self._by_greeting.get(greeting)
        return grant is not None and not grant.caller.only_port

    def credentials(self) -> set[str]:
        """Return the credentials that the leader must check: one for a token and its tickets."""
        return {each.credential for each in self._by_caller}

    def renew(self, lease_until_s: float, revoked: Collection[str], leader_time_s: int = 0) -> None:
        """Remove revoked, expired and unused grants. The others last until a monotonic time."""
        now_s = time.monotonic()
        for caller, grant in tuple(self._by_caller.items()):
            if grant.uses:
                grant.used_s = now_s
            is_idle = now_s - grant.used_s > (_PORT_IDLE_S if caller.only_port else _IDLE_S)
            if is_idle or caller.credential in revoked or 0 < caller.expire_s <= leader_time_s:
                del self._by_caller[caller], self._by_greeting[greet(grant.secret)]
                grant.interrupt()
        self._lease_until_s = lease_until_s
        if self._expiry is not None:
            self._expiry.cancel()
        self._watch_lease()

    def _watch_lease(self) -> None:
        if (left_s := self._lease_until_s - time.monotonic()) > 0:
            delay_s = min(left_s, _WATCH_INTERVAL_S)
            self._expiry = asyncio.get_running_loop().call_later(delay_s, self._watch_lease)
            return
        self._lease_until_s = float("-inf")
        for grant in self._by_caller.values():
            grant.interrupt()
