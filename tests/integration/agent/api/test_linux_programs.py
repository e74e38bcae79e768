"""A sandbox is a Linux machine: programs work in it as they do on the node."""

import os
import shutil

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_common.limits import MIB
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP, agent_of_each_runtime

pytestmark = SHARED_LOOP
agent = agent_of_each_runtime


async def run_script(agent: AgentProcess, sandbox: str, script: str, **fields: str) -> str:
    """Return the output of a shell script that must succeed without a warning."""
    result = await agent.run(sandbox, ["bash", "-ec", script], **fields)
    assert (result.stderr.decode(), result.code) == ("", 0), script
    return result.stdout.decode()


async def test_files_and_directories_are_on_one_file_system(
    agent: AgentProcess, sandbox: str
) -> None:
    script = (
        "mkdir -p d/e; touch d/f d/e/g; tar --one-file-system -g list -cf a.tar d; tar tf a.tar;"
        # Files of the image, changed files and new ones.
        "chmod o+r /etc/passwd; touch /etc/new;"
        "stat -c %d / /tmp /workspace/d/f /etc /etc/passwd /etc/group /etc/new | uniq | wc -l"
    )
    assert await run_script(agent, sandbox, script, user="root") == "d/\nd/e/\nd/f\nd/e/g\n1\n"


async def test_programs_see_the_memory_and_the_load_of_their_sandbox(
    needs_cgroups: None, agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    limits = sandbox_pb2.Limits(memory_bytes=256 * MIB)
    await control_plane.create("sb-small", spec=sandbox_pb2.SandboxSpec(limits=limits))
    # Both ask the kernel (sysinfo), and do not read /proc.
    program = (
        "import os; page = os.sysconf('SC_PAGE_SIZE'); total = page * os.sysconf('SC_PHYS_PAGES');"
        "free = page * os.sysconf('SC_AVPHYS_PAGES'); print(total >> 20, 0 < free < total);"
        "print(sum(os.getloadavg()) < 0.5)"
    )
    shown = await run_script(agent, "sb-small", f'python3 -c "{program}"', user="sandbox")
    assert shown == "256 True\nTrue\n"


async def test_a_process_can_change_its_limits_by_its_pid(
    agent: AgentProcess, sandbox: str
) -> None:
    script = (
        "prlimit --pid $$ --nofile=100; ulimit -n; sleep 60 & prlimit --pid $! --nofile=90;"
        "grep 'open files' /proc/$!/limits | tr -s ' ' | cut -d' ' -f4; kill $!"
    )
    assert await run_script(agent, sandbox, script) == "100\n90\n"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs sandboxes with a root user")
async def test_root_unpacks_archives_with_owners_of_other_machines(
    agent: AgentProcess, sandbox: str
) -> None:
    owners = ("197609:197121", "2000200000:65536", "4294967294:4294967294", "65535:0")
    make = "".join(
        f"touch {i}; tar --owner=:{owner.replace(':', ' --group=:')} -rf all.tar {i}; rm {i};"
        for i, owner in enumerate(owners)
    )
    show = "tar xf all.tar; stat -c %u:%g [0-9]"
    assert (await run_script(agent, sandbox, make + show, user="root")).split() == list(owners)


async def test_programs_find_their_settings_in_etc(agent: AgentProcess, sandbox: str) -> None:
    commands = {"man": "man -w man", "groff": "groff -T ascii /dev/null", "mvn": "mvn -v 2>&1"}
    found = [command for name, command in commands.items() if shutil.which(name)]
    assert await run_script(agent, sandbox, "; ".join(("getent rpc nfs", *found)))


async def test_the_hostname_is_the_full_name_of_an_address(
    agent: AgentProcess, sandbox: str
) -> None:
    script = "hostname -f; getent hosts 127.0.0.1 | tr -s ' '"
    assert await run_script(agent, sandbox, script) == f"{sandbox}\n127.0.0.1 localhost\n"


async def test_files_can_be_written_directly_in_the_blocks_of_the_node(
    agent: AgentProcess, sandbox: str
) -> None:
    write = "dd if=/dev/zero of=/workspace/f bs=512 count=3 oflag=direct status=none"
    assert await run_script(agent, sandbox, f"{write}; stat -c %s /workspace/f") == "1536\n"


async def test_programs_that_show_the_hardware_work(agent: AgentProcess, sandbox: str) -> None:
    script = "lscpu | grep -c ^CPU.s.:; lsblk; top -bn1 | grep -c ^Tasks"
    assert await run_script(agent, sandbox, script) == "1\n1\n"
