"""A wide-area network on this machine: it delays packets between regions, or drops them.

Each machine gets a second network device, whose address is in the subnet of its region. A relay
process carries the IP packets between these devices, because not every kernel has `tc netem`.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import itertools
import json
import os
import select
import struct
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from tests.rigs.network import run

#: The round trip between two regions.
ROUND_TRIPS_MS: Final = {("east", "west"): 50, ("east", "asia"): 150, ("west", "asia"): 150}
NAMES: Final = ("east", "west", "asia")

_TUNSETIFF: Final = 0x400454CA
_IFF_TUN_NO_PI: Final = 0x1001
#: Packets on their way. More are dropped, as by a router.
_QUEUED_MAX: Final = 50_000


class Traffic(NamedTuple):
    """What the relay has seen since its start.

    Attributes:
        carried_bytes: The size of all delivered packets, with their IP headers.
    """

    carried_bytes: int
    dropped_packets: int


def far_address(region: str, number: int) -> str:
    """Return the address at which other regions reach a machine."""
    return f"10.214.{NAMES.index(region)}.{10 + number}"


class Distance:
    """The network between the regions.

    Args:
        machines: The name of each machine's namespace, by its `far_address`; "": that of this
            process.
    """

    def __init__(self, machines: Mapping[str, str]) -> None:
        devices = {address: _add_device(address, name) for address, name in machines.items()}
        #: The regions whose packets are dropped, and those to which packets are dropped.
        self._cut_off: tuple[list[str], list[str]] = [], []
        self._relay = subprocess.Popen(
            (sys.executable, "-m", __name__, json.dumps(devices)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            pass_fds=tuple(devices.values()),
        )
        for descriptor in devices.values():
            os.close(descriptor)

    def cut_off(self, regions: Collection[str], *, still_hears: bool = False) -> None:
        """Drop all packets from these regions, and usually those to them. Carry all others."""
        self._cut_off = list(regions), [] if still_hears else list(regions)
        self.traffic()

    def traffic(self) -> Traffic:
        """Return what the relay has seen."""
        assert self._relay.stdin is not None
        assert self._relay.stdout is not None
        print(json.dumps(self._cut_off), file=self._relay.stdin, flush=True)
        return Traffic(*json.loads(self._relay.stdout.readline()))

    def close(self) -> None:
        """End the relay. The kernel then removes its devices."""
        self._relay.communicate()


def _add_device(address: str, namespace: str) -> int:
    """Create a TUN device, and return the descriptor that gets its packets."""
    name = "far" + address.replace(".", "")
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN_NO_PI))
    inside = ("ip", "-n", namespace) if namespace else ("ip",)
    if namespace:
        run("ip", "link", "set", name, "netns", namespace)
    run(*inside, "address", "add", f"{address}/16", "dev", name)
    run(*inside, "link", "set", name, "up")
    return descriptor


def _relay(devices: Mapping[str, int]) -> None:
    """Carry packets until the input ends. Each line of it names the regions that are cut off."""
    targets = {bytes(map(int, address.split("."))): device for address, device in devices.items()}
    regions = {device: NAMES[address[2]] for address, device in targets.items()}
    delays_s = {frozenset(pair): ms / 2000 for pair, ms in ROUND_TRIPS_MS.items()}
    queue: list[tuple[float, int, int, bytes]] = []
    mute = []
    deaf = []
    seen = Counter[str]()
    order = itertools.count()
    while True:
        # Unlike epoll, select can wait for less than a millisecond.
        wait_s = max(0.0, queue[0][0] - time.monotonic()) if queue else None
        for source in select.select([0, *regions], [], [], wait_s)[0]:
            if source == 0:
                if not (line := sys.stdin.readline()):
                    return
                mute, deaf = json.loads(line)
                print(json.dumps([seen["carried"], seen["dropped"]]), flush=True)
                continue
            packet = os.read(source, 65536)
            if packet[0] >> 4 != 4 or (target := targets.get(packet[16:20])) is None:
                continue
            pair = frozenset((regions[source], regions[target]))
            is_cut = len(pair) == 2 and (regions[source] in mute or regions[target] in deaf)
            if is_cut or len(queue) >= _QUEUED_MAX:
                seen["dropped"] += 1
                continue
            due_s = time.monotonic() + delays_s.get(pair, 0.0)
            heapq.heappush(queue, (due_s, next(order), target, packet))
        while queue and queue[0][0] <= time.monotonic():
            _, _, target, packet = heapq.heappop(queue)
            seen["carried"] += os.write(target, packet)


if __name__ == "__main__":
    with contextlib.suppress(PermissionError):
        os.nice(-10)  # a real network does not wait for a CPU
    with contextlib.suppress(KeyboardInterrupt):
        _relay(json.loads(sys.argv[1]))
