"""Readiness checks and lists of programs, on a real agent with each runtime."""

import asyncio

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.snapshot_calls import remove, save
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import kill_and_restart, pause
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = [SHARED_LOOP, needs.capabilities(Capability.DISK)]
_STARTED = "& until grep -qa ^sleep /proc/$!/cmdline; do sleep 0.01; done"


async def test_a_command_waits_for_the_check_and_only_its_own_daemon_is_listed(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    # The daemon starts only after a check has failed.
    script = f"until [ -e asked ]; do sleep 0.05; done; (setsid sleep 500 {_STARTED}); touch up"
    start = pb.StartCommand(
        args=["sh", "-c", script],
        ready_command="[ -e up ] || ! touch asked",
        ready_timeout={"seconds": 600},
    )
    await control_plane.create("sb-1", spec=pb.SandboxSpec(start_command=start))
    await kill_and_restart(agent, control_plane)
    results = await asyncio.gather(*(agent.run("sb-1", ["ls", "up"]) for _ in range(3)))
    assert [it.code for it in results] == [0] * 3
    await agent.run("sb-1", ["sh", "-c", f"rm up; setsid sleep 600 {_STARTED}"])
    await pause(control_plane, "sb-1")
    assert (await save(agent, "sb-1", "daemons", without_memory=True)).programs == ["sleep 600"]
    await remove(agent, "daemons")


async def test_a_check_that_hangs_is_repeated_and_a_slow_one_is_not_killed(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    checks = {
        "sb-hangs": "if mkdir first; then sleep 1d; fi",
        "sb-slow": "if mkdir first; then until rm next; do sleep 0.2; done; else ! touch next; fi",
    }
    for name, check in checks.items():
        start = pb.StartCommand(args=["true"], ready_command=check, ready_timeout={"seconds": 45})
        await control_plane.create(name, spec=pb.SandboxSpec(start_command=start))
    results = await asyncio.gather(*(agent.run(name, ["true"]) for name in checks))
    assert [it.code for it in results] == [0, 0]
