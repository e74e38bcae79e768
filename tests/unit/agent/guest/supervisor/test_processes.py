"""Killing the programs of a sandbox from outside."""

import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from prism_agent.guest.supervisor import processes
from prism_agent.guest.supervisor.protocol import State
from prism_agent.linux.process import Process
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.namespaces.guest import NamespaceGuest
from tests import needs
from tests.rigs.programs import run_program
from tests.rigs.waiting import until
from tests.unit.agent.guest.supervisor.supervised import ISOLATED, Supervised


@needs.agent_rights
async def test_programs_are_killed_although_the_supervisor_does_nothing(tmp_path: Path) -> None:
    supervised = Supervised(tmp_path)
    await supervised.client.connect(supervised.socket_path)
    supervised.start(1, ["sh", "-c", "setsid sleep 1000 & setsid setsid sleep 1000 & sleep 1000"])
    supervisor = psutil.Process(supervised.pid())
    await until(lambda: len(supervisor.children(recursive=True)) >= 4)
    supervisor.suspend()
    process = Process(supervisor.pid)
    await NamespaceGuest.kill_programs(Mock(_process=process))
    process.close()
    await until(lambda: all(each.status() == "zombie" for each in supervisor.children()))
    supervisor.resume()
    assert (await supervised.wait(1, State.DRAINED)).signal == signal.SIGKILL
    supervised.end()


@needs.sandboxes
def test_programs_of_the_own_pid_namespace_are_not_killed() -> None:
    """In the agent's, these would be all processes of the machine. So the test uses another one."""
    script = 'sleep 1000 & "$0" kill 3 3< /proc/self/ns/pid; kill $!'
    done = run_program(*ISOLATED, "sh", "-c", script, SUPERVISOR)
    assert done.stderr == "prism-launch: kill the programs: Invalid argument\n"


def test_process_that_got_the_pid_of_an_ended_supervisor_is_not_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with subprocess.Popen(["sleep", "1000"]) as other:
        found = [[], [(other.pid, "node/sb-1")]]
        monkeypatch.setattr(processes, "find_supervisors", lambda _: found.pop())
        monkeypatch.setattr(processes, "_KILL_TIMEOUT_S", 0.05)
        with pytest.raises(OSError, match="do not end"):
            processes.kill_supervisor("node/sb-1")
        assert other.poll() is None
        other.kill()


def test_name_of_a_process_does_not_make_it_a_supervisor() -> None:
    script = r"printf '\rNSpid: 2 1' > /proc/$$/comm; echo; read line"
    command = ["sh", "-c", script, "supervise", "3", "0", "0", "forged/sb-1"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        assert processes.find_supervisors("forged/") == []
