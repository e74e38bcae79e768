"""Limits the concurrent calls to the identity provider, and queues the others fairly.

Everybody can make these calls, because they need no token. So somebody who makes thousands of them
must not delay the login of another person.
"""

import asyncio
import ipaddress
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, TypeAlias

from prism_contract.errors import TooManyCallsError
from prism_control.api.access.wrong_tokens import address_of, network_of
from prism_control.batching.fair_queue import FairQueue

#: Maximum concurrent calls to the provider. A provider that hangs must not use up memory.
_CALLS_MAX: Final = 32
#: Maximum number of waiting calls.
_WAITING_MAX: Final = 512
#: How long a call waits for its turn.
_WAIT_S: Final = 10.0
#: Cost of a call in the queue: a whole quantum, so that each flow has one call in its turn.
_COST: Final = 4096

_Turn: TypeAlias = asyncio.Future[None]


class ProviderCallQueue:
    """A fair queue for the calls to the identity provider.

    The queue is fair on two levels: between the machines that connect to the control nodes, and
    between the HTTP clients of each machine. So nobody gets more turns by inventing HTTP clients,
    and all people behind one gateway get their turns.
    """

    def __init__(self) -> None:
        self._calls = 0
        #: The order in which machines get their turn. A machine's name is both the flow and the
        #: item.
        self._machines: FairQueue[str] = FairQueue()
        #: The waiting calls of each machine, by HTTP client.
        self._waiting: dict[str, FairQueue[_Turn]] = {}

    @asynccontextmanager
    async def take(self, peer: str, http_client: str) -> AsyncIterator[None]:
        """Wait for the turn of a client, and hold its slot during the block.

        Args:
            peer: The connection of the client, as `ServicerContext.peer` returns it.
            http_client: The addresses that a gateway reports; or empty.

        Raises:
            TooManyCallsError: Too many calls wait.
        """
        if self._calls < _CALLS_MAX:
            self._calls += 1
        else:
            await self._wait(address_of(peer), last_public_address(http_client))
        try:
            yield
        finally:
            self._release_slot()

    async def _wait(self, machine: str, http_client: str) -> None:
        turn: _Turn = asyncio.get_running_loop().create_future()
        self._machines.push(machine, [(machine, _COST)])
        self._waiting.setdefault(machine, FairQueue()).push(http_client, [(turn, _COST)])
        if len(self._machines) > _WAITING_MAX:
            busiest = self._machines.evict(machine)
            refused = self._remove(busiest, self._waiting[busiest].evict(http_client))
            if not refused.done():
                refused.set_exception(_too_many())
        try:
            async with asyncio.timeout(_WAIT_S):
                await turn
        except (TimeoutError, asyncio.CancelledError) as error:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                # The call got a slot at the same moment, so release the slot.
                self._release_slot()
            if isinstance(error, TimeoutError):
                raise _too_many() from None
            raise

    def _release_slot(self) -> None:
        """Pass a free slot to the next waiting call."""
        while self._machines:
            (machine,) = self._machines.pop(1)
            (turn,) = self._waiting[machine].pop(1)
            if not self._remove(machine, turn).done():
                turn.set_result(None)
                return
        self._calls -= 1

    def _remove(self, machine: str, turn: _Turn) -> _Turn:
        """Forget a machine whose last call has left the queue. Return the call."""
        if not self._waiting[machine]:
            del self._waiting[machine]
        return turn


def last_public_address(addresses: str) -> str:
    """Return the client's address from the list that a gateway reports; empty if it is empty.

    Each proxy appends the address of its peer. The client can forge all earlier entries. Proxies of
    the same site have private addresses. For a public IPv6 address, the result is its network.
    """
    entries = [each.strip() for each in addresses.split(",")]
    for each in reversed(entries):
        try:
            address = ipaddress.ip_address(each)
        except ValueError:
            break
        if address.is_global:
            return network_of(address)
    return entries[-1]


def _too_many() -> TooManyCallsError:
    return TooManyCallsError("too many logins are in progress: try again", retry_after_s=1.0)
