"""Usage reaches the SDK and the CLI, and a program cannot make it smaller."""

import pytest

from prism_client import AsyncPrism, ExecError
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.shared import Project

pytestmark = needs.cgroups
BIG = "python3 -c 'b\"x\" * 2**30' || exit 1"
#: A child that nobody waits for has a short peak. Then the program tries to reset the counters.
HIDING = """
import glob, os, signal, time
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
reader, writer = os.pipe()
if not os.fork():
    os.setsid()
    b"x" * (60 << 20)
    while time.process_time() < 0.3: pass
    with open("file", "wb") as file: file.write(bytes(5 << 20))
    os._exit(0)
os.close(writer)
os.read(reader, 1)
for path in glob.glob("/sys/fs/cgroup/*/*usage*") + glob.glob("/sys/fs/cgroup/*.peak"):
    os.system(f"chmod 666 {path}; echo 0 > {path}")
"""


async def test_a_child_that_was_killed_for_memory_is_reported(
    project: Project, prism: AsyncPrism
) -> None:
    async with prism.create(name="small", memory="64Mi", history="1h") as sandbox:
        with pytest.raises(ExecError, match=r"status 1 \(a process was killed for lack") as failed:
            await sandbox.exec(BIG, check=True)
        usage = failed.value.result.usage
        whole = await sandbox.usage()
        assert usage.oom_kills == 1
        assert whole.oom_kills == 1
        assert whole.peak_memory_bytes >= usage.peak_memory_bytes > 50 * MIB
        assert (await sandbox.execs())[-1].usage == (await sandbox.history())[-1].usage == usage
        done = project.prismctl("exec", "--usage", "small", "sh", "-c", BIG, status=1)
        assert "a process was killed, because the sandbox's memory was full" in done.stderr
        assert "s of CPU time" in done.stderr
        assert "exited 1 (OOM kill)" in project.run("sandbox execs small")


async def test_a_program_cannot_hide_what_it_has_used(prism: AsyncPrism) -> None:
    async with prism.create() as sandbox:
        await sandbox.exec("python3 -c 'b\"x\" * (200 << 20)'; head -c 100M /dev/zero > cached")
        assert (await sandbox.exec("true")).usage.peak_memory_bytes < 20 * MIB
        usage = (await sandbox.exec(["python3", "-c", HIDING], check=True)).usage
        assert usage.cpu_s >= 0.3
        assert 60 * MIB < usage.peak_memory_bytes < 120 * MIB
        assert usage.written_bytes // MIB == (5 if needs.root.is_met else 0)
