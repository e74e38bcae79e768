"""Rate-limits clients that guess tokens. Valid tokens are never affected.

Tokens are so long that nobody can guess one. But thousands of attempts per second take CPU time
from others. So an address with many wrong tokens gets its answers late, and a client that waits for
them makes fewer attempts.

Many clients can have one address, behind a load balancer or NAT. So the rate limit of an address
applies only to requests with a wrong token.
"""

import asyncio
import ipaddress
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Final

from cachetools import LRUCache

from prism_contract.errors import TooManyWrongTokensError, UnauthenticatedError
from prism_control.metrics import AccessMetrics
from prism_daemon_base.grpc_server.local_user import peer_address
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: Failed authentications of one address before its responses are delayed. A normal client with an
#: expired token rarely has more.
_BURST: Final = 100
#: Rate at which the token bucket of an address fills again.
_PER_SECOND: Final = 1.0
#: Delay of the responses above the rate limit.
_DELAY_S: Final = 1.0
#: Maximum number of delayed responses at the same time. Each needs about 20 KiB of memory.
_DELAYED_MAX: Final = 2000
#: Maximum number of addresses to remember. The least recent ones are evicted.
_ADDRESSES_MAX: Final = 10_000
#: An IPv6 network of this size usually belongs to one machine or customer.
_IPV6_PREFIX: Final = 64


class _Allowance(TokenBucket):
    """The failed authentications of one address that are answered at once."""

    #: Whether the address was logged since its bucket was last full.
    is_logged = False


class AuthFailureLimiter:
    """Counts the wrong tokens of each address, and delays the answers if there are many.

    Args:
        metrics: Counts the wrong tokens of all addresses together.
        now_s: Returns the monotonic time in seconds.
        sleep: Waits for some seconds.
    """

    def __init__(
        self,
        metrics: AccessMetrics,
        now_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._metrics = metrics
        self._now_s = now_s
        self._sleep = sleep
        #: By address.
        self._allowances: LRUCache[str, _Allowance] = LRUCache(_ADDRESSES_MAX)
        self._delayed = 0

    async def refuse(self, peer: str, error: UnauthenticatedError) -> UnauthenticatedError:
        """Count a wrong token, and return the error for its sender, perhaps after a delay.

        Args:
            peer: The connection, as `ServicerContext.peer` returns it.
            error: Says what is wrong with the token.
        """
        address = address_of(peer)
        now_s = self._now_s()
        allowance = self._allowances.setdefault(address, _Allowance(_PER_SECOND, _BURST))
        if allowance.is_full(now_s):
            allowance.is_logged = False
        if allowance.take(now_s):
            self._metrics.wrong_tokens.labels("at_once").inc()
            return error
        self._metrics.wrong_tokens.labels("late").inc()
        if not allowance.is_logged:
            allowance.is_logged = True
            logger.warning("%s sends many wrong tokens", address)
        if self._delayed < _DELAYED_MAX:
            self._delayed += 1
            try:
                await self._sleep(_DELAY_S)
            finally:
                self._delayed -= 1
        return TooManyWrongTokensError(
            f"{error.message}. {address} has sent many wrong tokens, so its responses are delayed"
        )


def address_of(peer: str) -> str:
    """Return the IPv4 address of a connection, or the network of its IPv6 address."""
    address = peer_address(peer)
    if address is None or ":" not in address.host:
        return address.host if address else peer
    return network_of(ipaddress.IPv6Address(address.host))


def network_of(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> str:
    """Return what counts as one client: an IPv4 address, or the network of an IPv6 address."""
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    network = ipaddress.IPv6Network((int(address), _IPV6_PREFIX), strict=False)
    return str(address.ipv4_mapped or network)
