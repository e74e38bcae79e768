"""Decodes large messages one at a time, with pauses, so that they do not starve the event loop."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final

from prism_contract.limits import KIB

#: Decoding a smaller message takes less than 10 ms, whatever it contains.
LARGE_BYTES: Final = 64 * KIB
#: After a message that took longer than this, there is a pause as long as the time that it took.
#: Data, such as a part of a file, takes much less, and is never delayed.
_PAUSE_MIN_S: Final = 0.005


class LargeMessages:
    """Lets the large messages of all clients of a server take turns.

    A message of 4 MiB can consist of a million fields. Decoding it blocks the event loop for half a
    second. Without pauses, several such messages in a row would delay a control node's heartbeats
    for so long that the others elect another leader.
    """

    def __init__(self) -> None:
        self._turn = asyncio.Lock()
        self._ends_s = 0.0

    async def decode(self, decode: Callable[[], Any]) -> Any:
        """Call a function that decodes a message, when it is its turn, and return its result."""
        async with self._turn:
            pause_s = self._ends_s - time.monotonic()
            if pause_s > 0:
                await asyncio.sleep(pause_s)
            began_s = time.monotonic()
            try:
                return decode()
            finally:
                now_s = time.monotonic()
                if now_s - began_s > _PAUSE_MIN_S:
                    self._ends_s = now_s + (now_s - began_s)
