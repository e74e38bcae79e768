"""Decodes large messages one at a time, with pauses, so that they do not starve the event loop."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from prism_contract.limits import KIB
from prism_daemon_base import loop_turns

#: Decoding a smaller message takes less than 10 ms, whatever it contains.
LARGE_BYTES: Final = 64 * KIB
#: If decoding a message takes longer than this, an equally long pause follows. Bulk data, such as a
#: chunk of a file, decodes much faster and is never delayed.
_PAUSE_MIN_S: Final = 0.005


class LargeMessages:
    """Lets the large messages of all clients of a server take turns.

    A message of 4 MiB can consist of a million fields. Decoding it blocks the event loop for half a
    second. Without pauses, several such messages in a row would delay a control node's heartbeats
    for so long that the others elect another leader.

    Callers without a payer, such as agents, never wait for the messages of tenants.
    """

    def __init__(self) -> None:
        #: The queue of the callers without a payer.
        self._lock = asyncio.Lock()
        #: By whether the caller has a payer.
        self._pause_ends_s = {False: 0.0, True: 0.0}

    async def decode(self, decode: Callable[[], Any]) -> Any:
        """Call a function that decodes a message, when it is its turn, and return its result."""
        payer = loop_turns.payer.get()
        has_payer = payer is not None
        async with self._lock if payer is None else payer.large_message:
            while (pause_s := self._pause_ends_s[has_payer] - time.monotonic()) > 0:  # noqa: ASYNC110
                await asyncio.sleep(pause_s)
            began_s = time.monotonic()
            try:
                return decode()
            finally:
                now_s = time.monotonic()
                if now_s - began_s > _PAUSE_MIN_S:
                    self._pause_ends_s[has_payer] = now_s + (now_s - began_s)
