"""Gives each sandbox a range of the host's user and group ids.

Several agents can run on one machine, also with old sandboxes of an agent that has ended. So an
agent claims a block of ranges with a file in /run, which is empty after each boot.
"""

import contextlib
import fcntl
import os
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from prism_agent.errors import StartError
from prism_agent.linux import user_namespace

#: Number of ids that belong to one sandbox alone, starting at 0. Must match `IDS_PER_SANDBOX` in
#: guest/supervisor/src/launcher/user_namespace.h.
IDS_PER_SANDBOX: Final = 1 << 16
#: Id ranges that all sandboxes share, only for files, as (first id inside, first id on the host,
#: count). Must match `SHARED_IDS` in guest/supervisor/src/launcher/user_namespace.c.
_SHARED: Final = (
    (IDS_PER_SANDBOX, 0x8000_0000, 0x7FFF_0000),
    (0xFFFF_0000, 0xFFFF_0000, 0xFFFF),  # also -2, which is `nobody` on some systems
)
#: The lowest id of all ranges. It is far above the ids of people and services.
_FIRST: Final = 0x3000_0000
#: All ranges end below this id, and so below 2^31, which some programs cannot handle.
_END: Final = 0x7FFF_0000
#: An agent claims ids in blocks for this many sandboxes, with one file in `_CLAIMS` for each block.
_RANGES_PER_BLOCK: Final = 256
_BLOCK: Final = IDS_PER_SANDBOX * _RANGES_PER_BLOCK
_CLAIMS: Final = Path("/run/prism/ids")


def ids_of_sandbox(first: int) -> tuple[tuple[int, int, int], ...]:
    """Return the ids in a sandbox as ranges: (first id inside, first id on the host, number).

    Args:
        first: The host's id of the sandbox's root.
    """
    own = (0, first, IDS_PER_SANDBOX)
    # An agent in a user namespace of its own has no further ids.
    return (own,) if first == user_namespace.FIRST_ID else (own, *_SHARED)


class OnlyRange:
    """The range of an agent in its own user namespace. All its sandboxes share it."""

    def take(self) -> int:
        """Return the first id of the range."""
        return user_namespace.FIRST_ID

    def release(self, first: int) -> None:
        """Do nothing: the range is always available."""

    def close(self) -> None:
        """Do nothing: the range needs no claim, because no other agent can use it."""


class IdRanges:
    """The ranges of one agent. All methods can be called from any thread.

    A range is identified by its first id, which is the sandbox's root.

    Args:
        owner: The agent's data directory. Other agents respect its claims while it exists.
        used: First ids of sandboxes that already exist.
        claims: Directory with a file for each claimed block.
    """

    def __init__(self, owner: Path, used: Iterable[int], claims: Path = _CLAIMS) -> None:
        self._owner = owner
        self._claims = claims
        self._lock = threading.Lock()
        self._used = {uid for uid in used if uid}
        #: Blocks that this agent has claimed, by their first id.
        self._blocks: list[int] = []

    def take(self) -> int:
        """Return the first id of an unused range.

        Raises:
            StartError: All ranges are in use.
            OSError: The claims cannot be written.
        """
        with self._lock:
            while True:
                for block in self._blocks:
                    for first in range(block, block + _BLOCK, IDS_PER_SANDBOX):
                        if first not in self._used:
                            self._used.add(first)
                            return first
                # After a restart of the agent, all ranges of this block can be in use too.
                self._claim_block()

    def release(self, first: int) -> None:
        """Make a range available again. Does nothing if it is not in use."""
        with self._lock:
            self._used.discard(first)

    def close(self) -> None:
        """Remove the claims of unused blocks, including those of a killed agent process."""
        with self._lock:
            used_blocks = {first - (first - _FIRST) % _BLOCK for first in self._used}
            self._blocks = [block for block in self._blocks if block in used_blocks]
            kept = {str(block) for block in used_blocks}
            for file in self._claims.glob("*"):
                if file.name in kept:
                    continue
                with contextlib.suppress(FileNotFoundError):  # another agent replaces stale claims
                    if file.read_text(encoding="utf-8") == str(self._owner):
                        file.unlink()

    def _claim_block(self) -> None:
        self._claims.mkdir(mode=0o755, parents=True, exist_ok=True)
        lock = os.open(self._claims, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for block in range(_FIRST, _END - _BLOCK, _BLOCK):
                file = self._claims / str(block)
                owner = ""
                with contextlib.suppress(FileNotFoundError):
                    owner = file.read_text(encoding="utf-8")
                if block not in self._blocks and (
                    owner in ("", str(self._owner)) or not os.path.exists(owner)
                ):
                    file.write_text(str(self._owner), encoding="utf-8")
                    self._blocks.append(block)
                    return
        finally:
            os.close(lock)
        raise StartError(
            f"all user ids for sandboxes are in use on this machine; each file in {self._claims} "
            "keeps some for the node whose data directory it names: delete such a file if that "
            "node has ended and none of its sandboxes runs"
        )
