"""What sandboxes take in the proxy is bounded by their limits, and counts for their project."""

from pathlib import Path

import psutil

from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.limits import MIB
from tests.rigs.downloads import HOST, URL, curl, run, run_world
from tests.rigs.waiting import until

#: Sends 128 requests of 1 MiB without their last byte, as far as the proxy reads them.
HOLD = f"""
import os, select, signal, socket
address, size = socket.gethostbyname("{HOST}"), 1 << 20
head = b"POST /git-upload-pack HTTP/1.1\\r\\nHost: {HOST}\\r\\nContent-Length: %d\\r\\n\\r\\n"
data, left = memoryview(head % size + bytes(size - 1)), {{}}
for _ in range(128):
    each = socket.create_connection((address, 80))
    each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)
    each.setblocking(False)
    left[each] = data
while ready := select.select([], [each for each in left if left[each]], [], 1)[1]:
    for each in ready:
        left[each] = left[each][each.send(left[each]):]
"""
#: Lets a program go on in the background.
STAY = "\nif not os.fork(): os.setsid(); os.closerange(0, 3); signal.pause()"
#: The agent sees a machine of 400 MiB, which is full while a file exists and a proxy is large.
#: It does not see the memory of all sandboxes together, which includes that of other tests.
SMALL_MACHINE = """
import os, psutil, types, prism_agent.sandboxes.memory_guard as guard
def measure():
    try:
        is_full = psutil.Process(int(open({path!r}).read())).memory_info().rss > 100 << 20
    except (OSError, ValueError, psutil.Error):
        is_full = False
    return types.SimpleNamespace(total=400 << 20, available=0 if is_full else 400 << 20)
guard.psutil = types.SimpleNamespace(virtual_memory=measure)
guard.zram = types.SimpleNamespace(memory_bytes=lambda: 0)
init = guard.MemoryGuard.__init__
guard.MemoryGuard.__init__ = lambda it, state, _, metrics: init(it, state, lambda: (0, 0), metrics)
"""


def anonymous_bytes(process: psutil.Process) -> int:
    """Return the resident memory without mapped files, which the kernel can evict at any time."""
    memory = process.memory_info()
    return int(memory.rss - memory.shared)


async def start(sandbox: AsyncSandbox, program: str) -> None:
    result = await sandbox.exec(["python3", "-Sc", program + STAY], timeout=120)
    assert result.exit_code == 0, result.stderr


async def test_requests_that_are_held_back_cost_only_their_own_project(tmp_path: Path) -> None:
    full = tmp_path / "full"
    async with run_world(tmp_path) as world, AsyncPrism(world.api, project="greedy") as greedy:
        await world.add_node("one", prelude=SMALL_MACHINE.format(path=str(full)))
        await world.prismctl("project", "create", "greedy")
        await (await world.create("record:r", prism=greedy)).delete()
        hostile = await world.create("replay:r", prism=greedy, memory="32Mi")
        assert "not in the recording" in await curl(hostile, URL)
        children = psutil.Process(world.agents["one"].pid).children()
        (proxy,) = (
            each for each in children if "prism_agent.network.proxy.process" in each.cmdline()
        )
        idle_bytes = anonymous_bytes(proxy)
        modest = await world.create()
        await start(modest, "import os, signal; data = b'x' * (100 << 20)")

        await start(hostile, HOLD)
        # The last bytes can still be in the buffers of the kernel.
        await until(lambda: anonymous_bytes(proxy) - idle_bytes > 6 * MIB)
        assert anonymous_bytes(proxy) - idle_bytes < 32 * MIB

        await run(hostile, "kill -KILL -1")
        await hostile.update(memory="512Mi")
        await start(hostile, HOLD)
        await until(lambda: anonymous_bytes(proxy) - idle_bytes > 128 * MIB)
        full.write_text(str(proxy.pid))
        await until(lambda: not proxy.is_running())
        assert await curl(modest, f"{URL}/made/a") == "1"
        assert "not in the recording" in await curl(hostile, URL)
