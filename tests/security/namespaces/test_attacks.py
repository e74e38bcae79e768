"""Hostile programs inside a sandbox: every attack must fail."""

import os
import socket
from collections.abc import Iterator

import psutil
import pytest

from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until
from tests.security.attacks import (
    ATTACKS,
    DOCKER_CAPABILITIES,
    USER_ATTACKS,
    host_facts,
    run_attacks,
)
from tests.security.namespaces.root_attacks import ROOT_ATTACKS
from tests.security.namespaces.users import both_users

pytestmark = SHARED_LOOP


@pytest.fixture
def abstract() -> Iterator[str]:
    name = f"prism-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"\0{name}")
        listener.listen(1)
        yield name


@both_users
async def test_every_attack_is_denied(agent: AgentProcess, sandbox: str, abstract: str) -> None:
    with host_facts(agent, sandbox) as facts:
        facts |= {"port": agent.address.rpartition(":")[2], "abstract": abstract}
        attacks = ATTACKS | ROOT_ATTACKS
        assert await run_attacks(agent, sandbox, attacks, facts, "root") == {}
        assert await run_attacks(agent, sandbox, attacks | USER_ATTACKS, facts, "sandbox") == {}


async def read_status(agent: AgentProcess, sandbox: str, user: str) -> dict[str, str]:
    """Return /proc/self/status of a process of a user."""
    status = (await agent.run(sandbox, ["cat", "/proc/self/status"], user=user)).stdout.decode()
    return {
        name: value.strip()
        for name, _, value in (line.partition(":") for line in status.splitlines())
    }


@both_users
async def test_processes_have_only_the_capabilities_of_their_user(
    agent: AgentProcess, sandbox: str
) -> None:
    for user, uid, capabilities in (("root", 0, DOCKER_CAPABILITIES), ("sandbox", 1000, 0)):
        status = await read_status(agent, sandbox, user)
        for name in ("CapPrm", "CapEff"):
            assert int(status[name], 16) == capabilities, (user, name)
        for name in ("CapInh", "CapAmb"):
            assert int(status[name], 16) == 0, (user, name)
        assert int(status["CapBnd"], 16) == DOCKER_CAPABILITIES
        assert status["NoNewPrivs"] == "0"  # sudo needs new privileges
        assert status["Seccomp"] == "2"
        assert status["Uid"].split() == status["Gid"].split() == [str(uid)] * 4


@both_users
async def test_descriptors_and_environment_of_the_agent_are_not_inherited(
    agent: AgentProcess, sandbox: str
) -> None:
    # Descriptor 3 belongs to ls itself.
    assert await agent.sh(sandbox, "exec ls /proc/self/fd") == "0\n1\n2\n3"
    variables = (await agent.run(sandbox, ["env"])).stdout.splitlines()
    assert sorted(each.partition(b"=")[0] for each in variables) == [b"HOME", b"LANG", b"PATH"]


async def test_each_sandbox_has_its_own_user_on_the_host(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    needs.root.check()
    await control_plane.create("sb-other-1")
    (one,), (other,) = (
        {uid for pid in agent.supervised(name) for uid in psutil.Process(pid).uids()}
        for name in (sandbox, "sb-other-1")
    )
    assert 0 != one != other != 0


@both_users
async def test_double_forked_daemon_dies_with_its_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    marker = f"1234567.{os.getpid()}"
    await agent.run(sandbox, ["sh", "-c", f"(setsid sh -c 'sleep {marker} &') ; exit 0"])

    def survivors() -> int:
        commands = (each.info["cmdline"] for each in psutil.process_iter(["cmdline"]))
        return sum(each == ["sleep", marker] for each in commands)

    # The exec ends before the daemon has become `sleep`.
    await until(lambda: survivors() == 1)
    await control_plane.halt(sandbox, grace_s=0)
    assert survivors() == 0


async def test_unread_output_takes_bounded_disk_space(agent: AgentProcess, sandbox: str) -> None:
    started = await agent.run(sandbox, ["head", "-c", "50000000", "/dev/zero"], detach=True)
    result = await agent.attach(sandbox, started.exec_id).result()
    assert result.code == 0
    assert result.sequences[-1] == 50_000_000
    used = sum(
        path.stat().st_blocks * 512
        for path in (agent.data_dir / "sandboxes" / sandbox / "execs").iterdir()
    )
    assert used < 18 << 20
