"""Many regions on this machine: what a control node needs, and how long news take to reach all.

    python -m bench.scale.regions regions.json

Each region is one control node without agents and without TLS. They run in a network namespace of
their own, whose traffic is counted, so this needs root. The regions join one after the other, and
are measured at each size. If they do not agree in time, the run ends with the exit status 1.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import grpc
import psutil
from prism.access.v1 import access_pb2, access_pb2_grpc
from prism.region.v1 import region_pb2 as pb
from prism.region.v1 import region_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from bench.scale.usage import ProcessorUsage, Results, memory_mb
from prism_daemon_base import tokens
from tests.rigs.control_node import ControlNode
from tests.rigs.network import enter_namespaces, run
from tests.rigs.waiting import WAIT_S

SIZES = "2,5,10,20,50,100"
#: More would wait for the CPUs, and miss their deadlines.
STARTING_MAX = 4
#: The same for regions that join: each one connects to all others.
JOINING_MAX = 10
AGREE_TIMEOUT_S = 300.0
#: An address that sends wrong tokens more often soon gets its answers late.
POLL_S = 0.1


class Region:
    """A control node that is a cluster of its own. It needs tokens, as real regions do."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        self.node = ControlNode(directory / name, name, ["--bootstrap"])
        self.token = ""

    def _options(self, token: str = "") -> dict[str, object]:
        token = token or self.token
        return {"timeout": WAIT_S, "metadata": [tokens.to_metadata(token)] if token else []}

    def new_token(self, name: str) -> str:
        request = access_pb2.CreateTokenRequest(name=name, role=access_pb2.ROLE_OPERATOR)
        stub = access_pb2_grpc.AccessServiceStub(self.node.channel)
        return str(stub.CreateToken(request, **self._options()).secret)

    def join(self, other: Region) -> None:
        request = pb.JoinRegionRequest(
            name=other.name, api_addresses=[other.node.api], token=other.token, here=self.name
        )
        region_pb2_grpc.RegionServiceStub(self.node.channel).JoinRegion(request, **self._options())

    def count_contacts(self) -> int:
        """Return how many other regions answer this one."""
        stub = region_pb2_grpc.RegionServiceStub(self.node.channel)
        try:
            found = stub.ListRegions(pb.ListRegionsRequest(), **self._options()).regions
        except grpc.RpcError:  # the machine is too busy
            return -1
        return sum(each.HasField("last_contact_time") and not each.problem for each in found)

    def accepts(self, token: str) -> bool:
        try:
            request = sandbox_pb2.ListSandboxesRequest()
            self.node.sandboxes.ListSandboxes(request, **self._options(token))
        except grpc.RpcError:
            return False
        return True


def wait_for_all(regions: list[Region], what: str, holds: Callable[[Region], bool]) -> float:
    """Return the seconds until something holds in all regions.

    Only one region is asked at a time, so that the questions add little load.
    """
    started = time.monotonic()
    for region in random.sample(regions, len(regions)):
        while not holds(region):
            if time.monotonic() - started > AGREE_TIMEOUT_S:
                raise AssertionError(f"not within {AGREE_TIMEOUT_S:g} s: {region.name} {what}")
            time.sleep(POLL_S)
    return time.monotonic() - started


def wait_connected(regions: list[Region]) -> float:
    """Return the seconds until each region has had an answer from each other one."""
    others = len(regions) - 1
    return wait_for_all(regions, "reaches all", lambda each: each.count_contacts() == others)


def start(new: list[Region]) -> None:
    for first in range(0, len(new), STARTING_MAX):
        part = new[first : first + STARTING_MAX]
        for region in part:
            region.node.start()
        for region in part:
            region.node.wait_ready(AGREE_TIMEOUT_S)
            region.token = region.new_token(f"root-of-{region.name}")


def measure_idle(regions: list[Region], seconds: float) -> dict[str, float]:
    """Return what the regions use while nobody calls them."""
    pids = {each.name: each.node.process.pid for each in regions}
    usage = ProcessorUsage(pids)
    started = time.monotonic()
    before = psutil.net_io_counters().bytes_sent
    time.sleep(seconds)
    rate = (psutil.net_io_counters().bytes_sent - before) / (time.monotonic() - started)
    cores = sum(usage.take_cores().values())
    count = len(regions)
    return {
        "node_mb": statistics.mean(map(memory_mb, pids.values())),
        "node_cores": cores / count,
        "all_cores": cores,
        "pair_bytes_per_s": rate / (count * (count - 1) / 2),
        # What it sends and what it receives.
        "region_bytes_per_s": 2 * rate / count,
        "load_average": os.getloadavg()[0],
    }


def measure_tokens(regions: list[Region], count: int) -> dict[str, float]:
    """Return the time until a new token of some region works in all."""
    took_s = []
    for number in range(count):
        time.sleep(random.random())  # not in step with the timers of the regions
        token = random.choice(regions).new_token(f"new-{len(regions)}-{number}")
        took_s.append(
            wait_for_all(regions, "accepts a token", partial(Region.accepts, token=token))
        )
    return {"token_s": statistics.median(took_s), "token_max_s": max(took_s)}


def grow(regions: list[Region], new: list[Region]) -> float:
    """Let regions join. Return the seconds until the last one and all others reach each other."""
    start(new)
    for region in new[:-1]:
        if regions:
            regions[0].join(region)
        regions.append(region)
        if len(regions) % JOINING_MAX == 0:
            wait_connected(regions)
    if len(regions) > 1:
        wait_connected(regions)
    started = time.monotonic()
    regions[0].join(new[-1])
    regions.append(new[-1])
    wait_connected(regions)
    return time.monotonic() - started


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("json", type=Path, help="file for the results")
    parser.add_argument("--sizes", default=SIZES, help=f"numbers of regions; default: {SIZES}")
    parser.add_argument("--seconds", type=float, default=60, help="idle time at each size")
    parser.add_argument("--tokens", type=int, default=5, help="new tokens at each size")
    arguments = parser.parse_args()
    sizes = sorted({int(each) for each in arguments.sizes.split(",")})
    if sizes[0] < 2:
        parser.error("--sizes: use at least 2 regions")
    enter_namespaces("bench.scale.regions")
    run("ip", "link", "set", "lo", "up")
    results = Results(arguments.json, "regions", seconds=arguments.seconds)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        every = [Region(Path(directory), f"r{number}") for number in range(sizes[-1])]
        for region in every:
            stack.callback(region.node.close)
        regions: list[Region] = []
        for size in sizes:
            try:
                figures = {"regions": size, "join_s": grow(regions, every[len(regions) : size])}
                figures |= measure_tokens(regions, arguments.tokens)
                results.add(figures | measure_idle(regions, arguments.seconds))
            except (AssertionError, grpc.RpcError) as error:
                results.update(error=f"with {size} regions: {error}")
                print(f"with {size} regions: {error}", file=sys.stderr)
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
