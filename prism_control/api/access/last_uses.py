"""When tokens were last used on this control node, also before its last restart."""

import asyncio
import logging
import threading
from pathlib import Path
from typing import Final

import msgspec

from prism_contract.threads import run_in_thread
from prism_control.state.tokens import TokenTable

logger = logging.getLogger(__name__)

#: File in the data directory.
_FILE: Final = "token-uses"
#: A control node that is killed loses the uses of this interval. That is acceptable, because the
#: times need not be exact.
_SAVE_INTERVAL_S: Final = 60.0


class LastUses:
    """When each token was last used.

    A call only updates a dictionary, which is written to a file once a minute and at shutdown.

    Args:
        directory: The data directory.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / _FILE
        #: In seconds since 1970, by the id of the token.
        self.times_s = self._read()
        self._saved_s = dict(self.times_s)
        #: The final write at shutdown can begin while a thread is still writing.
        self._writing = threading.Lock()

    def forget_removed(self, table: TokenTable) -> None:
        """Forget the uses of removed tokens."""
        for token_id in self.times_s.keys() - table.rows.keys():
            if table.find(token_id) is None:
                del self.times_s[token_id]

    async def save_periodically(self) -> None:
        """Write the file regularly, until cancelled."""
        try:
            while True:
                await asyncio.sleep(_SAVE_INTERVAL_S)
                await run_in_thread(self._save, dict(self.times_s))
        finally:
            self._save(dict(self.times_s))

    def _save(self, times_s: dict[str, float]) -> None:
        with self._writing:
            if times_s == self._saved_s:
                return
            temporary = self._file.with_suffix(".new")
            try:
                temporary.touch(mode=0o600)
                temporary.write_bytes(msgspec.json.encode(times_s))
                temporary.replace(self._file)
            except OSError as error:
                logger.warning("cannot store when tokens were last used: %s", error)
            else:
                self._saved_s = times_s

    def _read(self) -> dict[str, float]:
        """Return the times in the file; an empty dictionary if it is missing or damaged."""
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=dict[str, float])
        except (OSError, msgspec.DecodeError):
            return {}
