"""The node measures what a sandbox uses during each exec, in every runtime."""

import itertools

from msgspec import msgpack
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.sandboxes.state import LEDGER
from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import kill_and_restart, limited
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = [SHARED_LOOP, needs.capabilities(Capability.LIMITS)]
_numbers = itertools.count(1)


def hog(size_mib: int) -> str:
    return f"dd if=/dev/zero of=/dev/null bs={size_mib}M count=1"


async def begin(control_plane: FakeControlPlane) -> str:
    sandbox = f"sb-usage-{next(_numbers)}"
    spec = limited(cpu_millicores=1000, memory_bytes=256 * MIB, disk_bytes=256 * MIB)
    await control_plane.create(sandbox, spec=spec)
    return sandbox


async def used(agent: AgentProcess, sandbox: str, script: str) -> sandbox_pb2.ExecUsage:
    return (await agent.run(sandbox, ["sh", "-c", script])).usage


async def test_each_exec_has_its_own_cpu_time_peak_and_written_bytes(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    busy = await used(agent, sandbox, "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done")
    idle = await used(agent, sandbox, "true")
    assert busy.cpu_time.ToNanoseconds() > 2 * idle.cpu_time.ToNanoseconds() > 0
    large = await used(agent, sandbox, hog(100))
    assert large.peak_memory_bytes > max(100 * MIB, idle.peak_memory_bytes)
    writer = await used(agent, sandbox, "head -c 30M /dev/urandom > f; sync f")
    if needs.root.is_met:
        assert 29 * MIB < writer.written_bytes < 60 * MIB
    else:
        assert writer.written_bytes == 0
    assert (await used(agent, sandbox, "true")).written_bytes < 5 * MIB
    assert not any(each.overlaps or each.oom_kills for each in (busy, idle, large, writer))
    request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=[sandbox])
    (whole,) = (await agent.stub.MeasureSandboxes(request)).usages
    assert whole.peak_memory_bytes >= large.peak_memory_bytes


async def test_cpu_time_counts_children_that_nobody_waits_for(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    argv = ["sh", "-c", "(while :; do /bin/true; done &); sleep 1000"]
    result = await agent.run(sandbox, argv, cpu_time={"nanos": 300_000_000})
    assert result.code == 137
    assert result.exit.reason == "CPU_TIME_EXCEEDED"
    assert result.usage.cpu_time.ToMilliseconds() >= 300
    within = await agent.run(sandbox, ["true"], cpu_time={"seconds": 100})
    assert within.code == 0
    assert within.usage.HasField("cpu_wait")


async def test_cpu_time_holds_after_a_restart_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    argv = ["sh", "-c", "until [ -e go ]; do sleep 0.2; done; while :; do :; done"]
    started = await agent.run(sandbox, argv, cpu_time={"seconds": 1}, detach=True)
    await kill_and_restart(agent, control_plane)
    await agent.run(sandbox, ["touch", "go"])
    result = await agent.attach(sandbox, started.exec_id).result()
    assert result.exit.reason == "CPU_TIME_EXCEEDED"


@needs.capabilities(Capability.SURVIVES_OOM)
async def test_the_kill_of_a_child_for_memory_is_counted(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    result = await agent.run(
        sandbox, ["sh", "-c", "head -c 400000000 /dev/zero | tail >/dev/null || exit 1"]
    )
    assert result.code == 1
    assert result.usage.oom_kills >= 1
    assert (await used(agent, sandbox, "exit 1")).oom_kills == 0


async def test_execs_that_overlap_say_so(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    call = agent.start_exec(sandbox, ["sh", "-c", "echo up; until [ -e end ]; do sleep 0.05; done"])
    await call.read_until(b"up\n")
    second = await used(agent, sandbox, f"{hog(100)}; touch end")
    first = (await call.result()).usage
    assert first.overlaps
    assert second.overlaps
    assert first.peak_memory_bytes > 100 * MIB
    assert not (await used(agent, sandbox, "true")).overlaps


@needs.capabilities(Capability.DISK)
async def test_the_ledger_for_bills_has_the_disk_space_of_a_stopped_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    await used(agent, sandbox, "head -c 40000000 /dev/urandom > f; sync f")
    await control_plane.halt(sandbox)

    async def is_recorded() -> bool:
        path = agent.data_dir / LEDGER
        counted = msgpack.decode(path.read_bytes())["sandboxes"] if path.exists() else {}
        return bool(counted.get(sandbox, {}).get("disk_mib", 0) >= 38)

    await until(is_recorded)
