"""A step has exactly the files at the end of its call, or it is a gap (docs/histories.md).

PRISM_STEP_FILES=72456 or PRISM_STEP_MB=1500 gives the first test a step of a real size.
"""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from prism_agent.data.disks.disk import DISK
from prism_agent.linux import loop_device
from prism_client import AsyncPrism, AsyncSandbox, PrismError
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_contract.image_names import step_name
from tests import needs
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster

pytestmark = needs.sandboxes

_FILES = int(os.getenv("PRISM_STEP_FILES", "300"))
_MEGABYTES = int(os.getenv("PRISM_STEP_MB", "3"))
_MAKE = f"""
mkdir /v; cd /v; head -c {_MEGABYTES}000000 /dev/urandom > large; mkdir $(seq 0 {_FILES // 50})
for i in $(seq {_FILES}); do echo $i > $((i / 50))/$i; done
"""
_DIGEST = "find /v -type f | sort | xargs cksum | cksum"
#: For an agent: no step is read while the file `hold` exists, and none stored while `full` does.
_FAULTS = """
import asyncio, os
from prism_agent.sandboxes import stop
from prism_agent.sandboxes.history import appender, histories, writer
histories._STORE_WAIT_S = 0.2
async def store(self, store=writer.StepWriter._store):
    while os.path.exists("{0}/hold"):
        await asyncio.sleep(0.02)
    return await store(self)
def append(*arguments, append=appender._append):
    if os.path.exists("{0}/full"):
        raise OSError(28, "full")
    append(*arguments)
writer.StepWriter._store, appender._append = store, append
"""


def hold_reads(directory: Path, time_s: float) -> None:
    """Make the next step as slow to read as a large one."""
    (directory / "hold").touch()
    asyncio.get_running_loop().call_later(time_s, (directory / "hold").unlink)


async def contents(sandbox: AsyncSandbox) -> list[str | None]:
    """Return the file /a of each step after the start; None for a gap."""
    steps = (await sandbox.history())[1:]
    return [None if it.gap else await it.snapshot.files.read("/a") for it in steps]


@pytest.mark.parametrize(
    "runtime", ["vm"] if os.getenv("PRISM_TEST_VM") else ["namespaces", "gvisor"]
)
async def test_a_restore_brings_back_a_large_step(tmp_path: Path, runtime: str) -> None:
    flag = f"--runtime={needs.runtime(runtime)}"
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"], agent_flags=[flag]) as cluster:
        prism = cluster.prism
        sandbox = await prism.create(history="1h", runtime=runtime, disk="4Gi")
        good = await sandbox.exec(_MAKE + _DIGEST, check=True)
        await sandbox.exec("rm -r /v", check=True)
        await sandbox.restore(good.step)
        assert (await sandbox.exec(_DIGEST)).stdout == good.stdout


@pytest.mark.parametrize("is_direct", [True, False])
async def test_calls_wait_for_a_slow_step_beyond_their_timeouts(
    tmp_path: Path, is_direct: bool, monkeypatch: pytest.MonkeyPatch, slack: int
) -> None:
    if not is_direct:
        monkeypatch.setattr("prism_client.aio.routing.direct_sandbox", lambda _: "")
    (tmp_path / "upload").write_text("new")
    async with (
        Cluster(tmp_path, agents=["one", "two"], agent_prelude=_FAULTS.format(tmp_path)) as cluster,
        AsyncPrism(cluster.control.api, request_timeout=3 * slack) as prism,
    ):
        created = [await cluster.prism.create(history="1h") for _ in range(2)]
        sandbox, other = [await prism.connect(it.id) for it in created]
        for each in created:
            await replicated(cluster.prism, each)
        hold_reads(tmp_path, 7 * slack)
        for each in created:
            await each.exec("printf good > /a")
        name = step_name(sandbox.id, 1)
        steps, copy, *_ = await asyncio.gather(
            sandbox.history(),
            prism.create(snapshot=name),
            sandbox.diff(since=1),
            sandbox.exec("printf bad > /a", timeout=3 * slack, check=True),
            commands.run(reference_of(sandbox), "touch /helper", helper=True),
            sandbox.files.write("/written", "new"),
            sandbox.files.make_directory("/made"),
            sandbox.files.upload(tmp_path / "upload", "/uploaded"),
            other.restore(1),
        )
        assert steps[1].changed_paths == ["/a"]
        assert not steps[1].overlaps
        assert [await it.files.read("/a") for it in (copy, other)] == ["good", "good"]


async def test_a_handler_of_sigterm_changes_no_earlier_step(tmp_path: Path, slack: int) -> None:
    prelude = _FAULTS.format(tmp_path) + f"stop._FILES_WAIT_S = {3 * slack}"
    handler = "(trap 'printf late > /a; exit' TERM; printf good > /a; sleep 99 & wait) >&- 2>&- &"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        for read_s, expected in ((1, "good"), (5, None)):
            sandbox = await cluster.prism.create(history="1h")
            await sandbox.history()
            (tmp_path / "hold").touch()
            await sandbox.exec(f"{handler} until test -s /a; do :; done")
            hold_reads(tmp_path, read_s * slack)  # from now on: the command may have been slow
            await sandbox.stop()
            assert await contents(sandbox) == [expected, "late"]


async def test_a_restarted_agent_gives_no_step_later_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_FAULTS.format(tmp_path)) as cluster:
        agent = cluster.agents["one"]

        async def restart(fault: str) -> None:
            await agent.end(signal.SIGKILL)
            (tmp_path / fault).unlink()
            await agent.start()

        (tmp_path / "hold").touch()
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("printf 1 > /a")
        await restart("hold")
        await sandbox.exec("printf 2 > /a")
        assert not await (await sandbox.history())[0].snapshot.files.exists("/a")
        (tmp_path / "full").touch()
        await sandbox.exec("printf 3 > /a")
        await sandbox.exec("printf 4 > /a")
        await commands.run(reference_of(sandbox), "printf 5 > /a", helper=True)
        await restart("full")
        await sandbox.exec("true")
        assert await contents(sandbox) == ["1", "2", None, None, "5"]
        with pytest.raises(PrismError, match="has no files"):
            await sandbox.restore(4)


async def test_a_history_that_cannot_be_read_is_not_empty(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=_FAULTS.format(tmp_path)) as cluster:
        (tmp_path / "full").touch()
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("true")
        with pytest.raises(PrismError, match=r"cannot be read.*full"):
            await sandbox.history()


async def test_a_slow_comparison_finds_the_same_changes(tmp_path: Path) -> None:
    prelude = """
import itertools, time, types
from prism_agent.sandboxes.history import changed_paths
hours = itertools.count(step=3600)
changed_paths.time = types.SimpleNamespace(monotonic=hours.__next__, thread_time=time.thread_time)
"""
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        await sandbox.exec("echo 1 > /a; echo 1 > /b")
        await sandbox.exec("echo 1 > /a; echo 2 > /b")
        assert (await sandbox.history())[2].changed_paths == ["/b"]


def queue_length(disk: Path) -> int:
    device = Path(loop_device.find(disk) or "").name
    return int(Path("/sys/block", device, "queue/nr_requests").read_text())


async def test_a_sandbox_that_writes_much_gets_a_short_queue(tmp_path: Path) -> None:
    prelude = "from prism_agent.sandboxes import disk_guard; disk_guard._NODE_DIRTY_BYTES_MAX = 0"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        sandbox = await cluster.prism.create()
        await sandbox.exec("true")
        disk = tmp_path / "one/sandboxes" / sandbox.id / DISK
        assert queue_length(disk) > 16
        async with asyncio.timeout(60):
            while queue_length(disk) > 16:  # another program may flush the machine
                await sandbox.exec("rm -f a; head -c 40M /dev/zero > a; sleep 1", check=True)
