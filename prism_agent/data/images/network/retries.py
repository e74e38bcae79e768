"""Decides whether a request to a registry is sent again, and when."""

import contextlib
import email.utils
import time
from typing import Final

from prism_agent.data.images.errors import ImageError, RegistryError
from prism_contract.backoff import Backoff
from prism_contract.numerals import is_integer, parse_integer

#: A read or an upload gives up after this many failures, unless the registry only throttles it.
_ATTEMPTS: Final = 4
#: The sum of the pauses of each. A registry that asks for more has a quota, not a rate limit.
_PAUSES_S_MAX: Final = 60.0
_FIRST_PAUSE_S: Final = 0.5
_PAUSE_S_MAX: Final = 8.0


class BusyError(RegistryError):
    """A registry has answered 429 or 5xx.

    Attributes:
        is_throttled: Whether the status was 429.
        asked_s: The pause in the header Retry-After, or 0.
    """

    is_throttled = False
    asked_s = 0.0


def parse_retry_after(text: str) -> float:
    """Return the pause that the header Retry-After asks for; 0 if it is not valid."""
    with contextlib.suppress(ValueError, OverflowError):
        if is_integer(text):
            return max(0.0, float(parse_integer(text)))
        return max(0.0, email.utils.parsedate_to_datetime(text).timestamp() - time.time())
    return 0.0


class Retries:
    """Counts the failures of one read or upload."""

    def __init__(self) -> None:
        self._backoff = Backoff(_FIRST_PAUSE_S, _PAUSE_S_MAX, jitter=0.5)
        self._failures = 0
        self._paused_s = 0.0

    def pause_after(self, error: ImageError) -> float | None:
        """Return the pause before the next attempt; None if there is to be none."""
        busy = error if isinstance(error, BusyError) else None
        if not (busy and busy.is_throttled):
            self._failures += 1
            if error.retry_after_s is None or self._failures >= _ATTEMPTS:
                return None
        # Added, so that nodes that were refused together do not come back together.
        pause_s = (busy.asked_s if busy else 0.0) + self._backoff.next_s()
        self._paused_s += pause_s
        return pause_s if self._paused_s <= _PAUSES_S_MAX else None
