"""Three regions on this machine, 50 and 150 ms away: `make regions`.

A best-of-eight run uses all of them through one address, while one is cut off and comes back.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Final

from prism.access.v1 import access_pb2
from prism.region.v1 import region_pb2 as pb

from prism_client import AsyncPrism, PrismError
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.ports import free_port

#: The time in which a message reaches each region and its answer comes back.
ROUND_TRIPS_MS: Final = {"east": 0, "west": 50, "asia": 150}
CANDIDATES: Final = 8
WAIT_S: Final = 60
#: Each candidate approximates pi in another way, and prints its error.
PROGRAM: Final = (
    "import math, random; random.seed({}); print(abs(math.pi - random.uniform(3, 3.3)))"
)


class Distance:
    """A way to a region: everything takes half a round trip, in both directions."""

    def __init__(self, target: str, round_trip_ms: int) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        self._target = target
        self._delay_s = round_trip_ms / 2000
        self._connections: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        host, port = self.address.split(":")
        self._server = await asyncio.start_server(self._connect, host, int(port))

    def cut(self) -> None:
        """End all connections, and accept no new ones."""
        if self._server is not None:
            self._server.close()
        for connection in self._connections:
            connection.transport.abort()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self._target.split(":")
        self._connections.add(writer)
        target_reader, target_writer = await asyncio.open_connection(host, int(port))
        try:
            await asyncio.gather(
                self._carry(reader, target_writer), self._carry(target_reader, writer)
            )
        finally:
            self._connections.remove(writer)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(65536):
                loop.call_later(self._delay_s, writer.write, data)
        writer.close()


class Regions:
    """The clusters with their agents, and how to reach them."""

    def __init__(self, clusters: dict[str, harness.Cluster], ways: dict[str, Distance]) -> None:
        self.clusters, self.ways = clusters, ways
        self.api = clusters["east"].nodes[0].api
        self.token = ""
        self.rows: list[tuple[str, str]] = []

    def prism(self, region: str = "", api: str = "") -> AsyncPrism:
        """Return the SDK for a region, by default through the first one."""
        return AsyncPrism(api or self.api, token=self.token, region=region or None, timeout=20)

    def note(self, what: str, result: str) -> None:
        self.rows.append((what, result))
        print(f"{what:62} {result}", flush=True)


@contextlib.asynccontextmanager
async def three_regions(directory: Path) -> AsyncIterator[Regions]:
    """Run a control node and an agent for each region."""
    with contextlib.ExitStack() as stack:
        clusters, ways, agents = {}, {}, []
        for name, round_trip_ms in ROUND_TRIPS_MS.items():
            port = free_port()
            cluster = harness.cluster(directory / name, 1, f"--region-api=127.0.0.1:{port}")
            clusters[name] = stack.enter_context(cluster)
            ways[name] = Distance(clusters[name].nodes[0].api, round_trip_ms)
            ways[name].address = f"127.0.0.1:{port}"
            await ways[name].open()
            agent = AgentProcess(
                directory / f"agent-{name}", clusters[name].nodes[0].api, "--on-exit=delete",
                f"--name={name}-1",
            )  # fmt: skip
            agents.append(agent)
            await agent.start()
        try:
            yield Regions(clusters, ways)
        finally:
            for way in ways.values():
                way.cut()
            for agent in agents:
                await agent.clear()


async def join(regions: Regions) -> None:
    """Connect the regions, and create a token that works in all of them."""
    started = time.monotonic()
    async with regions.prism() as prism:
        for name in ("west", "asia"):
            request = pb.JoinRegionRequest(
                name=name, api_addresses=[regions.ways[name].address], here="east"
            )
            await prism._connection.call(lambda stubs: stubs.regions.JoinRegion, request)
    regions.note("two clusters join the first one", f"{time.monotonic() - started:.1f} s")
    async with regions.prism() as prism:
        request = access_pb2.CreateTokenRequest(name="root", role=access_pb2.ROLE_OPERATOR)
        made = await prism._connection.call(lambda stubs: stubs.access.CreateToken, request)
        regions.token = made.secret
    started = time.monotonic()
    for name in ("west", "asia"):
        await until(lambda name=name: knows_token(regions, name))
    regions.note("a new token works in all regions after", f"{time.monotonic() - started:.1f} s")


async def knows_token(regions: Regions, region: str) -> bool:
    """Return whether a region has learned of the token. Until then, it lets everybody in."""
    async with regions.prism(region) as prism:
        request = access_pb2.GetCallerRequest()
        me = await prism._connection.call(lambda stubs: stubs.access.GetCaller, request)
        return bool(me.token_id)


async def can_list(regions: Regions, region: str) -> bool:
    """Return whether a region answers to the token."""
    async with regions.prism(region) as prism:
        try:
            await prism.sandboxes()
        except PrismError:
            return False
    return True


async def until(check: Callable[[], Awaitable[bool]]) -> None:
    """Wait until a condition holds."""
    async with asyncio.timeout(WAIT_S):
        while not await check():  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def measure_calls(regions: Regions) -> None:
    """Compare a call through the first region with the distance."""
    for name, round_trip_ms in ROUND_TRIPS_MS.items():
        async with regions.prism(name) as prism:
            took_ms = []
            for _ in range(20):
                started = time.perf_counter()
                await prism.sandboxes()
                took_ms.append(1000 * (time.perf_counter() - started))
        regions.note(
            f"a call for {name}, {round_trip_ms} ms away", f"{statistics.median(took_ms):.1f} ms"
        )


async def best_of_eight(regions: Regions) -> None:
    """Run eight candidates in all regions, and cut one region off before they are ready."""
    started, names = time.monotonic(), list(ROUND_TRIPS_MS)
    errors: dict[int, float] = {}

    async def try_one(number: int) -> None:
        for turn in range(len(names)):
            name = names[(number + turn) % len(names)]
            async with regions.prism(name) as prism:
                try:
                    async with asyncio.timeout(10), prism.create(timeout="1m") as sandbox:
                        await sandbox.run("sleep 1")
                        done = await sandbox.run(["python3", "-c", PROGRAM.format(number)])
                        errors[number] = float(done.stdout)
                        return
                except (PrismError, TimeoutError):
                    continue  # another region does it

    async with asyncio.TaskGroup() as tasks:
        for number in range(CANDIDATES):
            tasks.create_task(try_one(number))
        await asyncio.sleep(0.7)
        regions.ways["asia"].cut()
    assert len(errors) == CANDIDATES, "no region has answered some of them"
    best = min(errors, key=lambda number: errors[number])
    regions.note(
        f"best of {CANDIDATES}, though asia is cut off meanwhile",
        f"{len(errors)} answers in {time.monotonic() - started:.1f} s; number {best} wins",
    )


async def while_cut_off(regions: Regions) -> None:
    """Show that the region works alone, and then let it return."""
    alone = regions.clusters["asia"].nodes[0].api
    async with regions.prism(api=alone) as prism, prism.create(name="alone") as sandbox:
        started = time.monotonic()
        text = (await sandbox.run("echo works")).stdout.strip()
        regions.note(
            "asia alone: a command", f"{text}, {1000 * (time.monotonic() - started):.0f} ms"
        )
        started = time.monotonic()
        await regions.ways["asia"].open()
        await until(lambda: can_list(regions, "asia"))
        regions.note("asia is back: calls work again after", f"{time.monotonic() - started:.1f} s")
        async with regions.prism("asia") as far:
            assert "alone" in [each.name for each in await far.sandboxes()]


async def main() -> None:
    """Run all steps."""
    with tempfile.TemporaryDirectory() as directory:
        async with three_regions(Path(directory)) as regions:
            await join(regions)
            await measure_calls(regions)
            await best_of_eight(regions)
            await while_cut_off(regions)


if __name__ == "__main__":
    asyncio.run(main())
