"""Logs what helper processes print. They must not get a descriptor of the daemon's log."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Iterator
from typing import Final

from prism_contract.limits import KIB

logger = logging.getLogger(__name__)

#: The daemon empties the pipe of a helper this long after its first byte, so that a traceback
#: becomes one record. A helper that fills its pipe meanwhile waits.
_DELAY_S: Final = 0.5
#: The capacity of a pipe.
_READ_BYTES: Final = 64 * KIB
#: A record has only the end of a longer text, where a traceback names its error.
_RECORD_BYTES_MAX: Final = 2 * KIB
#: The records of one `HelperLog` in a minute. Further output is only counted.
_RECORDS_PER_MINUTE: Final = 10


class HelperLog:
    """Logs the output of helpers as quoted text. Its rate limit outlasts their restarts.

    Args:
        helper: What the log calls them, such as "a proxy".
        fields: Further fields of each record.
    """

    def __init__(self, helper: str, **fields: str) -> None:
        self._helper = helper
        self._fields = fields
        #: The end of the minute to which `_records` refers.
        self._minute_end_s = 0.0
        self._records = 0
        #: Output that was dropped since the last record.
        self._skipped_bytes = 0

    @contextlib.contextmanager
    def pipe(self) -> Iterator[int]:
        """Yield the standard error for one process. Leave the context after the process ends."""
        loop = asyncio.get_running_loop()
        reading, writing = os.pipe()
        timer: asyncio.TimerHandle | None = None

        def read_later() -> None:
            nonlocal timer
            loop.remove_reader(reading)
            timer = loop.call_later(_DELAY_S, read)

        def read() -> None:
            self._read(reading)
            loop.add_reader(reading, read_later)

        try:
            os.set_blocking(reading, False)
            loop.add_reader(reading, read_later)
            yield writing
        finally:
            if timer is not None:
                timer.cancel()
            loop.remove_reader(reading)
            self._read(reading)
            os.close(reading)
            os.close(writing)

    def _read(self, pipe: int) -> None:
        try:
            data = os.read(pipe, _READ_BYTES)
        except BlockingIOError:
            return
        if time.monotonic() >= self._minute_end_s:
            self._minute_end_s = time.monotonic() + 60
            self._records = 0
        self._records += 1
        kept = data[-_RECORD_BYTES_MAX:] if self._records <= _RECORDS_PER_MINUTE else b""
        self._skipped_bytes += len(data) - len(kept)
        if kept:
            fields = {**self._fields, "skipped_bytes": self._skipped_bytes}
            self._skipped_bytes = 0
            text = kept.decode(errors="replace").strip()
            logger.warning("%s has printed %r", self._helper, text, extra=fields)
