"""Three regions on this machine, 50 and 150 ms apart: `make regions`.

It measures what the distance costs. Then it runs docs/examples/regions.py, cuts one region off
meanwhile, and lets it return. Needs root, iproute2, nftables and a C compiler. The exit status is 1
if a step fails. A missed goal is only reported.
"""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_client import AsyncSandbox
from prism_client.aio.connection import Connection
from prism_client.aio.operations.sandboxes import find_sandbox
from tests.regions.distance import ROUND_TRIPS_MS
from tests.regions.federation import Federation, Region, refusal, wait_for_answer
from tests.rigs.hosts import Hosts
from tests.rigs.network import enter_namespaces
from tests.rigs.programs import ROOT, environment
from tests.rigs.runbooks import promised_output
from tests.rigs.waiting import time_until

EXAMPLE: Final = ROOT / "docs/examples/regions.py"
SAMPLES: Final = 40
#: Three times the interval of gRPC's pings.
IDLE_S: Final = 30
ADDED_MS_MAX: Final = 2
IDLE_BYTES_PER_S_MAX: Final = 1000
#: For all steps together.
TIMEOUT_S: Final = 600


def show(step: str, result: str, goal: str = "", *, is_met: bool = True) -> None:
    """Print a row of the table."""
    print(f"{step:56}{result:40}{goal}{'' if is_met else ', missed'}".rstrip(), flush=True)


async def medians_ms(*actions: Callable[[], Awaitable[object]]) -> list[float]:
    """Return how long each action takes. They take turns, so all see the same machine."""
    took_ms: list[list[float]] = [[] for _ in actions]
    for _ in range(SAMPLES):
        for action, its in zip(actions, took_ms, strict=True):
            started = time.perf_counter()
            await action()
            its.append(1000 * (time.perf_counter() - started))
    return [statistics.median(each) for each in took_ms]


async def join(federation: Federation) -> None:
    started = time.monotonic()
    await federation.join(federation.west)
    await federation.join(federation.asia)
    await federation.wait_connected()
    show("west and asia join east, and all reach each other", f"{time.monotonic() - started:.1f} s")
    took_s = 0.0
    for region in federation.regions.values():
        token = await federation.new_token(region, f"new-of-{region.name}")
        clients = [federation.client(each, token=token) for each in federation.regions.values()]
        took_s = max(took_s, *await asyncio.gather(*map(wait_for_answer, clients)))
    step = "a new token works in all regions, longest of three"
    show(step, f"{took_s:.1f} s", "2 s", is_met=took_s <= 2)


async def measure_idle(federation: Federation) -> None:
    await federation.heal()  # ends the connections of clients
    before = federation.distance.traffic().carried_bytes
    await asyncio.sleep(IDLE_S)
    carried = federation.distance.traffic().carried_bytes - before
    rate = carried / IDLE_S / len(ROUND_TRIPS_MS)
    result = f"{rate:.0f} bytes/s"
    goal = f"{IDLE_BYTES_PER_S_MAX} bytes/s"
    show("traffic of two idle regions", result, goal, is_met=rate <= IDLE_BYTES_PER_S_MAX)


async def measure_distance(federation: Federation, far: Region) -> None:
    """Compare a forwarded call and a key in a terminal with the round trip of a packet."""
    direct = federation.connection(federation.east, far.name)
    forwarded = federation.connection(federation.east, far.name, direct=False)

    async def round_trip() -> None:
        with suppress(ConnectionRefusedError):  # the kernel answers at once that nothing listens
            await asyncio.open_connection(far.far_apis[0].partition(":")[0], 9)

    async def get_sandbox(connection: Connection) -> None:
        request = sandbox_pb2.GetSandboxRequest(sandbox=sandbox.id)
        await connection.call(lambda stubs: stubs.sandboxes.GetSandbox, request)

    async def open_terminal(connection: Connection) -> Callable[[], Awaitable[None]]:
        same = AsyncSandbox(*await find_sandbox(connection, sandbox.id))
        terminal = await stack.enter_async_context(same.start_exec(["cat"], terminal=(24, 80)))
        stack.push_async_callback(terminal.kill)
        output = aiter(terminal)

        async def press_key() -> None:
            await terminal.write("x")
            await anext(output)

        return press_key

    async def is_direct() -> bool:
        await get_sandbox(direct)
        return direct.address in far.far_apis

    async with federation.client(far).create() as sandbox, AsyncExitStack() as stack:
        await time_until("a direct way", is_direct)
        bare_ms, local_ms, call_ms, key_ms = await medians_ms(
            round_trip,
            partial(get_sandbox, federation.connection(far)),
            partial(get_sandbox, forwarded),
            await open_terminal(forwarded),
        )
        assert forwarded.address not in far.far_apis

    def beside(took_ms: float) -> str:
        return f"{took_ms:.1f} ms: round trip {took_ms - bare_ms:+.1f} ms"

    show(f"east to {far.name}: round trip of a packet", f"{bare_ms:.1f} ms")
    show(f"  a call within {far.name}", f"{local_ms:.1f} ms")
    goal = f"+{ADDED_MS_MAX} ms"
    is_met = call_ms - bare_ms <= ADDED_MS_MAX
    show("  the same call, forwarded by east", beside(call_ms), goal, is_met=is_met)
    show("  echo of a key in a terminal, forwarded by east", beside(key_ms))


async def best_of_eight(federation: Federation, *, cut: bool) -> None:
    """Run the example. With `cut`, asia is cut off as soon as it has its sandboxes."""
    started = time.monotonic()
    asia = federation.client(federation.asia)
    settings = {"PRISM_API": federation.east.api, "PRISM_TOKEN": federation.token}
    example = await asyncio.create_subprocess_exec(  # noqa: TID251
        sys.executable,
        str(EXAMPLE),
        stdout=asyncio.subprocess.PIPE,
        env=environment() | settings,
    )

    async def has_work() -> bool:
        return sum(each.state == "READY" for each in await asia.sandboxes()) == 2

    await time_until("two attempts run in asia", has_work)
    if cut:
        federation.distance.cut_off(["asia"])
    output = (await example.communicate())[0].decode().strip()
    assert example.returncode == 0, output
    assert output == promised_output(EXAMPLE), output
    step = "the same, and asia is cut off meanwhile" if cut else "best of eight in three regions"
    show(step, f"8 answers in {time.monotonic() - started:.1f} s")


async def work_apart_and_return(federation: Federation, old_token: str) -> None:
    """Use both sides of the cut, and end it."""
    east = federation.east
    asia = federation.asia
    assert federation.distance.traffic().dropped_packets, "the cut had no effect"
    await federation.revoke_token(east, "old")
    started = time.monotonic()
    reason = await refusal(federation.client(east, "asia"))
    assert reason == "REGION_UNREACHABLE", reason
    show("  a call from east to asia", f"{reason} after {time.monotonic() - started:.1f} s")
    started = time.monotonic()
    alone = await federation.client(asia).create(name="alone")
    await alone.exec("echo kept > note", check=True)
    show("  asia alone: a new sandbox and a command", f"{time.monotonic() - started:.2f} s")
    federation.distance.cut_off(())
    calls_s, token_s = await asyncio.gather(
        wait_for_answer(federation.client(east, "asia")),
        wait_for_answer(federation.client(asia, token=old_token), "UNAUTHENTICATED"),
    )
    show("asia is back: calls from east work again", f"{calls_s:.1f} s")
    show("  it refuses a token that east has revoked meanwhile", f"{token_s:.1f} s")
    same = await federation.client(east).connect("asia/alone")
    assert await same.files.read("note") == "kept\n"
    show("  east reads the file that asia has written alone", "works")


async def run_all(federation: Federation) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await federation.start()
            show("step", "measured", "goal")
            old_token = await federation.new_token(federation.east, "old")
            await join(federation)
            await measure_idle(federation)
            await measure_distance(federation, federation.west)
            await measure_distance(federation, federation.asia)
            await best_of_eight(federation, cut=False)
            await best_of_eight(federation, cut=True)
            await work_apart_and_return(federation, old_token)
            print(f"Load of this machine: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores.")
    finally:
        await federation.close()


def main() -> None:
    enter_namespaces("tests.regions.run")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="prism-regions-") as name, Hosts(Path(name)) as hosts:
        asyncio.run(run_all(Federation(Path(name), hosts)))


if __name__ == "__main__":
    main()
