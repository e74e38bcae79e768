"""An agent without root: the limits it still enforces, and those it reports as missing."""

import contextlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_agent.linux import cgroup_mounts
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import PAUSED, READY, kill_and_restart, limited
from tests.rigs.agent.unprivileged import (
    UID,
    agent_without_ids,
    home,
    processes,
    rootless_agent,
    second_user,
)
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

_FORKS = """
import os, time
children = 0
try:
    for _ in range(5000):
        if os.fork() == 0:
            time.sleep(60)
            os._exit(0)
        children += 1
except OSError as error:
    print(children, error.strerror)
os.kill(-1, 9)
"""


@needs.sandboxes
async def test_without_cgroups_sandboxes_are_separate_and_missing_limits_are_named(
    control_plane: FakeControlPlane,
) -> None:
    second_user.check()
    with home() as directory:
        allowed = ("prlimit", "--nofile=4096:4096")  # the default of many systems
        agent = rootless_agent(directory, control_plane.address, "--on-exit=delete", prefix=allowed)
        async with running(agent):
            health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
            (check,) = [each for each in health.checks if each.name == "cgroup"]
            assert check.status == node_pb2.HEALTH_STATUS_WARNING
            assert "memory and CPU of sandboxes are not limited" in check.message
            assert agent.data_dir.stat().st_mode & 0o077 == 0

            await control_plane.create("sb-other")
            call = agent.start_exec("sb-other", ["sh", "-c", "echo up; read x"], stdin=True)
            await call.read_until(b"up\n")
            await control_plane.create("sb-1", spec=limited(processes_max=40))
            assert await agent.sh("sb-1", "ulimit -Hn") == "4096"
            count, _, why = (await agent.python("sb-1", _FORKS)).stdout.decode().partition(" ")
            assert 1 <= int(count) <= 40
            assert why == "Resource temporarily unavailable\n"
            # That program has killed all that it could. All sandboxes have the same users on the
            # host, so only their namespaces separate them.
            await call.send(stdin=b"go\n")
            assert (await call.result()).code == 0

            control_plane.set_desired("sb-1", agent_pb2.DESIRED_STATE_PAUSED)
            await control_plane.wait(lambda: control_plane.reports["sb-1"].reason == "PAUSE_FAILED")
            assert "cgroup" in control_plane.reports["sb-1"].message
            assert await agent.sh("sb-1", "echo lives") == "lives"
    await until(lambda: not processes())


@contextmanager
def delegated_v1(node_id: str) -> Iterator[None]:
    """Delegate an agent's v1 cgroups to the unprivileged user."""
    mountinfo = Path("/proc/self/mountinfo").read_text()
    mounts = cgroup_mounts.read_mounts(mountinfo, "").v1
    needs.cgroup_v1.check()
    made = [mount / "prism" / node_id for mount in dict.fromkeys(mounts.values())]
    try:
        for path in made:
            path.mkdir(parents=True)
            os.chown(path, UID, UID)
        yield
    finally:
        for path in made:
            with contextlib.suppress(FileNotFoundError):
                path.rmdir()


@contextmanager
def delegated_v2() -> Iterator[Path]:
    """Delegate a v2 cgroup to the unprivileged user, as systemd does for Delegate=yes."""
    mountinfo = Path("/proc/self/mountinfo").read_text()
    root = cgroup_mounts.read_mounts(mountinfo, "").v2
    needs.cgroup_v2.check()
    assert root is not None
    (root / "cgroup.subtree_control").write_text("+memory +pids +cpu")
    path = root / f"prism-test-{UID}"
    path.mkdir()
    try:
        for name in (".", "cgroup.procs", "cgroup.subtree_control", "cgroup.threads"):
            os.chown(path / name, UID, UID)
        yield path
    finally:
        left = [Path(name) for name, _, _ in os.walk(path, topdown=False)]
        for each in left:
            each.rmdir()
    # The agent left only the leaf cgroup that it made for itself.
    assert left == [path / "prism-agent", path]


#: Runs a command in a cgroup, or in its child `prism-agent` if that exists, as systemd does for
#: DelegateSubgroup=.
_ENTER = """
cd "$0"
[ ! -d prism-agent ] || cd prism-agent
echo 0 > cgroup.procs && cd / && exec "$@"
"""
_ALLOCATE = "x = bytearray(1 << 20) * 400; print('GOT IT')"


async def _limits_and_pauses(agent: AgentProcess, control_plane: FakeControlPlane) -> None:
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    (check,) = [each for each in health.checks if each.name == "cgroup"]
    assert check.status == node_pb2.HEALTH_STATUS_OK, check.message
    await control_plane.create("sb-1", spec=limited(memory_bytes=256 * MIB))
    result = await agent.python("sb-1", _ALLOCATE)
    assert result.exit is not None
    assert result.stdout == b""
    assert result.exit.reason == "OUT_OF_MEMORY"
    control_plane.set_desired("sb-1", agent_pb2.DESIRED_STATE_PAUSED)
    await control_plane.wait_for("sb-1", PAUSED)


@needs.sandboxes
async def test_delegated_v1_cgroups_limit_and_pause(control_plane: FakeControlPlane) -> None:
    second_user.check()
    with home() as directory:
        agent = rootless_agent(directory, control_plane.address, "--on-exit=delete")
        await agent.start()  # the first start creates the node id
        await agent.end()
        with delegated_v1(agent.node_id):
            async with running(agent):
                await _limits_and_pauses(agent, control_plane)


@needs.sandboxes
async def test_delegated_v2_cgroup_serves_a_restarted_agent_too(
    control_plane: FakeControlPlane,
) -> None:
    second_user.check()
    with home() as directory, delegated_v2() as group:
        enter = ("sh", "-c", _ENTER, str(group))
        agent = rootless_agent(directory, control_plane.address, "--on-exit=delete", prefix=enter)
        async with running(agent):
            await _limits_and_pauses(agent, control_plane)
            await kill_and_restart(agent, control_plane)
            control_plane.set_desired("sb-1", agent_pb2.DESIRED_STATE_RUNNING)
            await control_plane.wait_for("sb-1", READY)
            result = await agent.python("sb-1", _ALLOCATE)
            assert result.exit is not None
            assert result.exit.reason == "OUT_OF_MEMORY"


async def test_agent_of_a_user_without_subordinate_ids_says_what_is_missing(
    control_plane: FakeControlPlane,
) -> None:
    second_user.check()
    with home() as directory:
        agent = agent_without_ids(directory, control_plane.address)
        await agent.spawn()
        assert await agent.wait() == 1
        reason = f"the user {UID} has no account on this machine"
        assert reason in agent.log.read_text().splitlines()[-1]
