"""Usage of sandboxes, and limits that change while they run."""

import asyncio
import itertools
import os
import uuid
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.cgroups import read_text
from prism_contract.limits import MIB
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP, one_runtime
from tests.rigs.agent.steps import PAUSED, cgroup_pids, kill_and_restart, limited, pause
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

pytestmark = [SHARED_LOOP, needs.capabilities(Capability.LIMITS)]

NOT_HELD = "LIMITS_NOT_HELD"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_numbers = itertools.count(1)


def spec(**changes: int) -> sandbox_pb2.SandboxSpec:
    limits = {
        "cpu_millicores": 500,
        "memory_bytes": 256 * MIB,
        "disk_bytes": 128 * MIB,
        "processes_max": 50,
    } | changes
    return limited(**limits)


async def begin(control_plane: FakeControlPlane) -> str:
    """Start a sandbox with the limits of `spec()`; return its id."""
    sandbox = f"sb-limits-{next(_numbers)}"
    await control_plane.create(sandbox, spec=spec())
    return sandbox


async def usage(agent: AgentProcess, *sandboxes: str) -> sandbox_pb2.SandboxUsage:
    request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=sandboxes)
    (found,) = (await agent.stub.MeasureSandboxes(request)).usages
    return found


async def until_memory_is(agent: AgentProcess, sandbox: str, size_bytes: int) -> None:
    """Wait for a new limit of memory, and for the limits that are set after it."""
    request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=[sandbox], with_ports=True)

    async def has_size() -> bool:
        (found,) = (await agent.stub.MeasureSandboxes(request)).usages
        # The agent tells the network only when no change is under way.
        return bool(found.limits.memory_bytes == size_bytes and found.HasField("network"))

    await until(has_size)


@needs.capabilities(Capability.SURVIVES_OOM)
async def test_usage_matches_the_cgroup(
    agent: AgentProcess, control_plane: FakeControlPlane, capabilities: set[Capability]
) -> None:
    sandbox = await begin(control_plane)
    idle = await usage(agent)
    assert idle.processes == 0
    script = "head -c 30000000 /dev/zero > f; sleep 1000 & i=0; while [ $i -lt 100000 ]; do i=$((i+1)); done; echo up; wait"  # noqa: E501
    call = agent.start_exec(sandbox, ["sh", "-c", script])
    await call.read_until(b"up\n")

    async def has_two_processes() -> bool:  # a machine reports them once a second
        return (await usage(agent, sandbox)).processes == 2

    await until(has_two_processes)
    busy = await usage(agent, sandbox, "sb-unknown")
    assert busy.sandbox_id == sandbox
    assert busy.processes == 2
    assert busy.oom_kills == 0
    assert busy.limits.memory_bytes == 256 * MIB
    if Capability.DISK in capabilities:
        assert busy.disk_bytes >= 30_000_000
        assert busy.limits.disk_bytes == 128 * MIB
    assert busy.cpu_time.ToNanoseconds() > idle.cpu_time.ToNanoseconds()
    assert busy.measure_time.ToNanoseconds() > idle.measure_time.ToNanoseconds()
    call.cancel()
    hog = await agent.run(sandbox, ["sh", "-c", "head -c 400000000 /dev/zero | tail >/dev/null"])
    assert hog.code != 0
    assert (await usage(agent, sandbox)).oom_kills >= 1
    await control_plane.halt(sandbox)
    assert not (await agent.stub.MeasureSandboxes(sandbox_pb2.MeasureSandboxesRequest())).usages


async def test_cpu_limit_applies_to_execs(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-cpu", spec=spec(cpu_millicores=100))
    before = await usage(agent, "sb-cpu")
    await agent.run("sb-cpu", ["timeout", "1", "sh", "-c", "while :; do :; done"])
    after = await usage(agent, "sb-cpu")
    used_ns = after.cpu_time.ToNanoseconds() - before.cpu_time.ToNanoseconds()
    took_ns = after.measure_time.ToNanoseconds() - before.measure_time.ToNanoseconds()
    assert 0 < used_ns < 0.3 * took_ns  # the limit is 10 %, plus one CFS period


@needs.capabilities(Capability.LIVE_PROCESS_LIMITS, Capability.PAUSE)
async def test_new_limits_apply_at_once_also_in_a_pause_and_survive_a_restart_of_the_agent(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    call = agent.start_exec(sandbox, ["sh", "-c", "echo up; read x; echo $x"], stdin=True)
    await call.read_until(b"up\n")
    control_plane.assign(sandbox, spec=spec(memory_bytes=64 * MIB, processes_max=5))
    await until_memory_is(agent, sandbox, 64 * MIB)
    forks = await agent.run(sandbox, ["sh", "-c", "for i in 1 2 3 4 5 6 7 8; do sleep 9 & done"])
    assert b"fork" in forks.stderr
    await kill_and_restart(agent, control_plane)
    now = await usage(agent, sandbox)
    assert now.limits.memory_bytes == 64 * MIB
    assert now.limits.processes_max == 5

    await pause(control_plane, sandbox)
    assignment = control_plane.assignments[sandbox]
    assignment.spec.CopyFrom(spec(memory_bytes=128 * MIB))
    control_plane.send(assignment)
    await until_memory_is(agent, sandbox, 128 * MIB)
    assert control_plane.reports[sandbox].state == PAUSED


@needs.capabilities(Capability.DISK)
async def test_disk_size_changes_with_the_next_start(
    capabilities: set[Capability], agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    write = ["dd", "if=/dev/zero", "of=f", "bs=1000000", "count=200"]
    assert b"No space left" in (await agent.run(sandbox, write)).stderr
    is_live = Capability.LIVE_MEMORY_LIMIT in capabilities
    memory_bytes = (192 if is_live else 256) * MIB
    larger = spec(disk_bytes=512 * MIB, memory_bytes=memory_bytes)
    control_plane.assign(sandbox, spec=larger)
    await control_plane.wait(lambda: control_plane.reports[sandbox].reason == NOT_HELD)
    message = control_plane.reports[sandbox].message
    assert "the disk grows at the next start" in message
    await until_memory_is(agent, sandbox, memory_bytes)
    await control_plane.halt(sandbox)
    await control_plane.create(sandbox, spec=larger, epoch=2)
    assert (await agent.run(sandbox, write)).code == 0
    # Other limits can change while it is stopped too, but a disk cannot shrink.
    await control_plane.halt(sandbox)
    await control_plane.create(sandbox, spec=spec(memory_bytes=128 * MIB), epoch=3)
    assert (await usage(agent, sandbox)).limits.memory_bytes == 128 * MIB
    assert (await agent.run(sandbox, ["stat", "-c", "%s", "f"])).stdout == b"200000000\n"


@needs.capabilities(Capability.SHOWS_LIMITS)
async def test_programs_find_the_limits_of_their_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    groups = "/sys/fs/cgroup"
    memory = f"cat {groups}/memory/memory.limit_in_bytes || cat {groups}/memory.max"
    cpu = f"cat {groups}/cpu/cpu.cfs_quota_us || cat {groups}/cpu.max"
    script = f"({memory}; {cpu}) 2>/dev/null; cut -d: -f3 /proc/self/cgroup | sort -u; ulimit -u"
    found = (await agent.run(sandbox, ["bash", "-c", script])).stdout.decode().splitlines()
    assert found == [str(256 * MIB), found[1], "/", "50"]
    assert found[1].split()[0] == "50000"
    hidden = await agent.run(sandbox, ["sh", "-c", f"ls /sys; echo 1 > {groups}/x"])
    shown = {b"block", b"bus", b"class", b"dev", b"devices", b"fs"}
    # `kernel` describes huge pages, which not all kernels have.
    assert shown <= set(hidden.stdout.split()) <= shown | {b"kernel"}
    assert b"Read-only file system" in hidden.stderr


@needs.capabilities(Capability.SHOWS_LIMITS)
async def test_programs_see_the_memory_cpus_and_uptime_of_their_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    needs.fuse.check()
    sandbox = await begin(control_plane)
    count = "import os; print(os.cpu_count(), len(os.sched_getaffinity(0)))"
    script = (
        f"free -m | awk '/Mem/ {{print $2}}'; nproc; python3 -c '{count}'; "
        "grep -c ^processor /proc/cpuinfo; grep -c ^cpu[0-9] /proc/stat; "
        "cut -d. -f1 /proc/uptime; cut -d' ' -f1 /proc/loadavg; su -s /bin/sh nobody -c nproc"
    )
    found = (await agent.run(sandbox, ["cat", str(BOOT_ID)])).stdout.decode()
    assert uuid.UUID(found.strip()).version == 4
    assert found != await asyncio.to_thread(BOOT_ID.read_text)
    # The limit is half a core. At least one CPU is always visible.
    found = (await agent.run(sandbox, ["bash", "-c", script])).stdout.decode().splitlines()
    assert found[:5] == ["256", "1", "1 1", "1", "1"]
    assert int(found[5]) < 600
    assert float(found[6]) < 10
    assert found[7:] == ["1"]
    control_plane.assign(sandbox, spec=spec(memory_bytes=512 * MIB, cpu_millicores=256_000))
    await until_memory_is(agent, sandbox, 512 * MIB)
    cpus = str(os.cpu_count())
    await agent.sh(sandbox, f"until [ $(nproc) = {cpus} ]; do sleep 0.01; done")
    found = (await agent.run(sandbox, ["bash", "-c", script])).stdout.decode().splitlines()
    assert found[:5] == ["512", cpus, f"{cpus} {cpus}", cpus, cpus]


@needs.capabilities(Capability.SHOWS_LIMITS)
async def test_sendfile_from_files_that_describe_the_sandbox_works_or_is_refused(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    """BusyBox's `cat` does the same. The call holds the lock of stdout, a pipe with unread data."""
    needs.fuse.check()
    program = """
import errno, os, sys
for flags in (0, os.O_DIRECT) * 100:
    file = os.open("/proc/meminfo", os.O_RDONLY | flags)
    os.write(1, b"-")
    try:
        while os.sendfile(1, file, None, 65536):
            pass
    except OSError as error:
        assert error.errno == errno.EINVAL
        os.write(1, os.read(file, 65536))
    os.close(file)
for path in ("/proc/cpuinfo", "/proc/stat"):
    assert os.stat(path).st_size >= len(open(path).read())
"""
    result = await agent.python(await begin(control_plane), program, timeout_s=20)
    assert result.stderr == b""
    assert result.stdout.count(b"-MemTotal:") == 200
    assert b"\0" not in result.stdout


@needs.capabilities(Capability.SHOWS_LIMITS)
async def test_programs_cannot_limit_or_signal_any_thread_of_the_supervisor(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    program = """
import os, resource
for thread in map(int, os.listdir("/proc/1/task")):
    for number in (9, 19, 32, 33):
        os.kill(thread, number)
    for change in (
        lambda: resource.prlimit(thread, resource.RLIMIT_NOFILE, (0, 0)),
        lambda: os.setpriority(os.PRIO_PROCESS, thread, 19),
        lambda: os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0)),
    ):
        try:
            change()
            print("changed", thread)
        except PermissionError:
            pass
print(*(line for line in open("/proc/1/status") if line.startswith("SigCgt")), end="")
print(open("/proc/meminfo").read(8))
"""
    result = await agent.python(await begin(control_plane), program)
    assert result.stdout == b"SigCgt:\t0000000000000000\nMemTotal\n"


@one_runtime
async def test_a_new_reservation_changes_the_cpu_weight_of_the_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    groups = agent.open_cgroups()
    files = groups.procs_files(agent.traces(sandbox).cgroup)
    weights = [
        Path(file).with_name(name) for file in files for name in ("cpu.shares", "cpu.weight")
    ]
    weight = next((each for each in weights if each.exists()), None)
    needs.Need("the CPU controller of cgroups", lambda: weight, needs.root.remedy).check()
    assert weight is not None
    default = int(weight.read_text())
    for reserved, is_higher in ((500, True), (1, False)):
        control_plane.assign(sandbox, spec=spec(reserved_cpu_millicores=reserved))
        await until(lambda wanted=is_higher: (int(weight.read_text()) > default) is wanted)


@one_runtime
@needs.cgroup_v1  # version 2 kills processes instead
async def test_cgroup_v1_refuses_a_memory_limit_below_the_usage(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    sandbox = await begin(control_plane)
    await agent.run(sandbox, ["sh", "-c", "head -c 60000000 /dev/zero > /dev/shm/f"])
    control_plane.assign(sandbox, spec=spec(memory_bytes=32 * MIB))
    await control_plane.wait(lambda: control_plane.reports[sandbox].reason == NOT_HELD)
    assert "the sandbox uses more than 32 MiB of memory" in control_plane.reports[sandbox].message
    assert (await usage(agent, sandbox)).limits.memory_bytes == 256 * MIB
    await agent.run(sandbox, ["rm", "/dev/shm/f"])
    await kill_and_restart(agent, control_plane)  # the new agent process tries again
    await control_plane.wait(lambda: not control_plane.reports[sandbox].reason)
    assert (await usage(agent, sandbox)).limits.memory_bytes == 32 * MIB


@needs.cgroups
async def test_the_oom_killer_prefers_sandboxes_even_to_an_agent_in_kubernetes(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    """Kubernetes gives the agent a score of up to 999."""
    pids = cgroup_pids(agent, await begin(control_plane))
    # The text is empty for a helper of the start that has ended.
    assert {read_text(f"/proc/{pid}/oom_score_adj") for pid in pids} - {""} == {"1000\n"}
