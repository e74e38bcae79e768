"""The control nodes of a cluster, as far as this client has learned of them.

A client may have been given only one address, or addresses of control nodes that no longer exist.
So it asks the cluster for its members, and tries them when the given addresses do not answer. With
TLS, where a wrong address can do no harm, it caches them in ~/.config/prism/members.
"""

import hashlib
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from prism_contract.addresses import parse_address
from prism_contract.errors import InvalidArgumentError
from prism_contract.operator_file import config_directory

#: The interval at which a process refreshes the members of a cluster.
ASK_INTERVAL_S: Final = 10.0
#: A cluster has at most seven voters.
_ADDRESSES_MAX: Final = 16


class Members:
    """The API addresses of the members of one cluster. All connections of a process share them.

    Args:
        file: The cache file; None means that the addresses are not stored.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        self.addresses: tuple[str, ...] = ()
        #: Monotonic time at which the cluster last confirmed the addresses.
        self._confirmed_s = float("-inf")
        if file is not None:
            with suppress(OSError, ValueError):
                self.addresses = _valid(file.read_text(encoding="ascii").split())

    @property
    def are_old(self) -> bool:
        """Whether it is time to refresh the addresses."""
        return time.monotonic() - self._confirmed_s > 0.9 * ASK_INTERVAL_S

    def update(self, addresses: Sequence[str]) -> None:
        """Record the addresses from the cluster. A failure to write the file is ignored."""
        valid = _valid(addresses)
        self._confirmed_s = time.monotonic()
        if not valid or valid == self.addresses:
            return
        self.addresses = valid
        if self._file is not None:
            temporary = self._file.with_suffix(f".{os.getpid()}")
            with suppress(OSError):
                config_directory().mkdir(mode=0o700, parents=True, exist_ok=True)
                self._file.parent.mkdir(exist_ok=True)
                temporary.write_text("".join(f"{each}\n" for each in valid), encoding="ascii")
                temporary.replace(self._file)


@lru_cache(maxsize=64)
def members_of(given: tuple[str, ...], authority: str) -> Members:
    """Return the members of a cluster.

    Args:
        given: The addresses that the user has given.
        authority: Identifies the cluster's certificate authority; empty means that the cluster does
            not use TLS.
    """
    name = hashlib.sha256(" ".join((authority, *sorted(given))).encode()).hexdigest()[:32]
    return Members(config_directory() / "members" / name if authority else None)


def _valid(addresses: Sequence[str]) -> tuple[str, ...]:
    try:
        return tuple(sorted({str(parse_address(a, "api")) for a in addresses[:_ADDRESSES_MAX]}))
    except InvalidArgumentError:
        return ()
