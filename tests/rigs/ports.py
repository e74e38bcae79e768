"""Ports for the daemons of tests.

Each port belongs to one test process until it ends, also if its daemon has not started yet, or is
stopped for a while. The kernel uses higher ports for outgoing connections.
"""

import contextlib
import random
import socket
from typing import Final

_PORTS: Final = range(10_240, 15_000)
#: A whole cluster uses up to 60 ports after one of these.
_BASES: Final = range(15_000, 32_000, 100)
_CLUSTER_PORTS: Final = 60


def free_port() -> int:
    """Return a port that no other test process gets."""
    return _reserve(_PORTS, 1)


def free_port_base() -> int:
    """Return a base for the ports of `prismctl up` that no other test process gets."""
    return _reserve(_BASES, _CLUSTER_PORTS)


def _reserve(choices: range, count: int) -> int:
    for first in random.sample(choices, len(choices)):
        # The kernel lets only one process have this name.
        name = socket.socket(socket.AF_UNIX)
        try:
            name.bind(f"\0prism-test-port-{first}")
            with contextlib.ExitStack() as probes:
                for port in range(first, first + count):
                    probes.enter_context(socket.socket()).bind(("127.0.0.1", port))
        except OSError:
            name.close()
        else:
            name.detach()  # it stays open until this process ends
            return first
    raise RuntimeError(f"no port from {choices[0]} to {choices[-1]} is free")
