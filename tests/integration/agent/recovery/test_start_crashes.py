"""Kill the agent at each step of a start: nothing of the sandbox is lost, doubled or left."""

import contextlib
import signal
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from prism_agent.node.purge import purge
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.steps import READY, left_of, limited, mounted_disks, wait_until_removed
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

#: An agent that kills itself at the n-th mark of the start of one sandbox: `SANDBOX:N`. There is a
#: mark before and after each step.
_PROGRAM: Final = """
import itertools, os, signal, threading
from prism_agent.linux import cgroups_v1, cgroups_v2, loop_device
from prism_agent.runtime import launcher
from prism_agent.runtime.namespaces import preallocated, runtime
from prism_agent.data.disks import disk
from prism_agent.storage import journal
sandbox, last = os.environ["CRASH_AT"].split(":")
counter, thread = itertools.count(1), threading.local()
def mark():
    if getattr(thread, "starts", False) and next(counter) == int(last):
        os.kill(os.getpid(), signal.SIGKILL)
def watch(owner, name):
    original = getattr(owner, name)
    def step(*arguments, **named):
        mark()
        result = original(*arguments, **named)
        mark()
        return result
    setattr(owner, name, step)
for owner, name in (
    (journal.Journal, "write"), (preallocated.PreallocatedResources, "take_directory"),
    (disk.Disks, "create"), (loop_device, "attach"), (disk, "create_mount"),
    (cgroups_v1.CgroupsV1, "create"), (cgroups_v2.CgroupsV2, "create"),
    (launcher.Launcher, "launch"), (runtime, "_await_launcher"),
):
    watch(owner, name)
launch = runtime.NamespaceRuntime._launch
def start(self, start):
    thread.starts = start.record.sandbox_id == sandbox
    try: return launch(self, start)
    finally: thread.starts = False
runtime.NamespaceRuntime._launch = start
from prism_agent.main import main
main()
"""
#: More marks than a start has.
_MARKS_MAX: Final = 40


def resources(agent: AgentProcess) -> list[str]:
    """Return the mounted disks and the ranges of user ids that an agent has on the host."""
    found = mounted_disks(agent.data_dir)
    for claim in Path("/run/prism/ids").glob("*"):
        with contextlib.suppress(FileNotFoundError):  # the agent of another test has ended
            if claim.read_text() == str(agent.data_dir):
                found.append(str(claim))
    return found


def is_ready_or_dead(agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str) -> bool:
    report = control_plane.reports.get(sandbox)
    return not agent.alive or (report is not None and report.state == READY)


@pytest.mark.timeout(400)
@needs.sandboxes
@needs.cgroups
async def test_start_is_repeated_after_a_kill_at_each_step(
    control_plane: FakeControlPlane,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    needs.root.check()
    agent = AgentProcess(
        tmp_path / "data", control_plane.address, "--runtime=namespaces", "--on-exit=delete"
    )
    agent.program = _PROGRAM
    # These are not the defaults, so the agent cannot use what it has created in advance.
    spec = limited(memory_bytes=200 * MIB, disk_bytes=64 * MIB)
    number = 0

    async def start(number: int) -> None:
        monkeypatch.setenv("CRASH_AT", f"sb-{number}:{number}")
        await agent.start()
        await control_plane.wait_for_registrations(number)

    try:
        await start(1)
        for number in range(1, _MARKS_MAX):
            sandbox = f"sb-{number}"
            control_plane.assign(sandbox, spec=spec)
            await until(partial(is_ready_or_dead, agent, control_plane, sandbox))
            if agent.alive:
                break
            assert await agent.wait() == -signal.SIGKILL
            await start(number + 1)
            await control_plane.wait_for(sandbox, READY)
            assert len(agent.supervised(sandbox)) == 1
            result = await agent.run(sandbox, ["sh", "-c", "echo x >> runs; cat runs"])
            assert result.stdout == b"x\n"
            await control_plane.delete(sandbox, grace_s=0)
            control_plane.assignments.clear()
            await wait_until_removed(agent, sandbox)
        assert 12 <= number < _MARKS_MAX - 1
        # The last sandbox runs. A purge removes it without an agent.
        await agent.kill()
        assert len(resources(agent)) >= 2
        await purge(agent.data_dir)
        assert not any(left_of(agent).values())
        await until(lambda: not resources(agent))
    finally:
        await agent.clear()
    assert "Traceback" not in agent.log.read_text()
