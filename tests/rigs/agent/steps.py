"""Steps that many agent tests share: pause, restart the agent, wait until nothing is left."""

import contextlib
import fcntl
import os
import signal
from collections.abc import Awaitable
from pathlib import Path

import grpc.aio
import psutil
import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_agent.linux.libc import syscall
from prism_agent.linux.mounts import mount_points_below
from prism_contract.rpc.status import RemoteError, from_rpc_error
from tests.rigs.agent.process import AgentProcess
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

READY = agent_pb2.OBSERVED_STATE_READY
PAUSED = agent_pb2.OBSERVED_STATE_PAUSED
STOPPED = agent_pb2.OBSERVED_STATE_STOPPED
FAILED = agent_pb2.OBSERVED_STATE_FAILED
DELETED = agent_pb2.OBSERVED_STATE_DELETED

_PIDFD_GETFD = 438
#: The `ioctl` request that opens the network namespace of a socket.
_SIOCGSKNS = 0x894C


async def failure(call: Awaitable[object]) -> RemoteError:
    """Return the error of a call that must fail."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return from_rpc_error(caught.value)


def limited(**limits: int) -> sandbox_pb2.SandboxSpec:
    """Return the spec of a sandbox with these limits."""
    return sandbox_pb2.SandboxSpec(limits=sandbox_pb2.Limits(**limits))


async def kill_and_restart(agent: AgentProcess, control_plane: FakeControlPlane) -> None:
    """Kill the agent with SIGKILL, start it again, and wait until it has registered."""
    count = len(control_plane.registrations)
    assert await agent.end(signal.SIGKILL) == -signal.SIGKILL
    await agent.start()
    await control_plane.wait_for_registrations(count + 1)


async def pause(control_plane: FakeControlPlane, sandbox: str) -> None:
    """Pause a sandbox and wait until it is PAUSED."""
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_PAUSED)
    await control_plane.wait_for(sandbox, PAUSED)


async def resume(control_plane: FakeControlPlane, sandbox: str) -> None:
    """Resume a paused sandbox and wait until it is READY."""
    control_plane.set_desired(sandbox, agent_pb2.DESIRED_STATE_RUNNING)
    await control_plane.wait_for(sandbox, READY)


async def outlast_lease(control_plane: FakeControlPlane) -> None:
    """Wait until the agent has sent heartbeats for one and a half times the lease."""
    missing = 1.5 * control_plane.lease_s / control_plane.heartbeat_s
    count = len(control_plane.heartbeats) + missing
    await until(lambda: len(control_plane.heartbeats) > count)


# ── what a sandbox has on the host ──


def mounted_disks(directory: Path) -> list[str]:
    """Return the files below a directory that loop devices use, also those that were deleted."""
    found = []
    for file in Path("/sys/block").glob("loop*/loop/backing_file"):
        with contextlib.suppress(OSError):  # detached meanwhile
            found.append(file.read_text().strip())
    return [path for path in found if path.startswith(f"{directory}/")]


def leftovers(agent: AgentProcess, sandbox_id: str) -> list[str]:
    """Return the processes, mounts, cgroups, disk and directory that a sandbox has on the host."""
    directory = agent.data_dir / "sandboxes" / sandbox_id
    found = [f"process {pid}" for pid in agent.supervised(sandbox_id)]
    found += [f"mount {path}" for path in mount_points_below(directory)]
    found += [f"cgroup {each}" for each in agent.cgroups(sandbox_id)]
    found += [f"disk {path}" for path in mounted_disks(directory)]
    if directory.exists():
        found.append("directory")
    return found


async def wait_until_removed(agent: AgentProcess, sandbox_id: str) -> None:
    """Wait until the host has nothing left of a sandbox."""
    await until(lambda: not leftovers(agent, sandbox_id))


def cgroup_pids(agent: AgentProcess, sandbox: str) -> list[int]:
    """Return the host's pids of all processes in a sandbox's cgroups."""
    return sorted({int(pid) for each in agent.cgroups(sandbox) for pid in each.split()[1:]})


def kill_all(pids: list[int]) -> None:
    """Kill the processes of a sandbox. Some end by themselves when the first one does."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def open_files(pid: int | str = "self") -> set[str]:
    """Return what the descriptors of a process lead to."""
    found = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            found.add(os.readlink(f"/proc/{pid}/fd/{name}"))
    return found


def sandbox_sockets(agent: AgentProcess) -> list[str]:
    """Return the TCP and UDP sockets that an agent and its children have in networks of sandboxes.

    Each of them keeps a network namespace alive. Only root can find them.
    """
    if not agent.alive:
        return []
    found = []
    own = os.readlink(f"/proc/{agent.pid}/ns/net")
    for pid in (agent.pid, *(each.pid for each in psutil.Process(agent.pid).children())):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            for name in os.listdir(f"/proc/{pid}/fd"):
                if (network := _network_of(pid, int(name))) not in ("", own):
                    found.append(f"descriptor {name} of process {pid} in {network}")
    return found


def _network_of(pid: int, descriptor: int) -> str:
    """Return the network namespace of a TCP or UDP socket; empty for other and closed files."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        protocol = os.getxattr(f"/proc/{pid}/fd/{descriptor}", "system.sockprotoname")
        if protocol.startswith((b"TCP", b"UDP")):
            stack.callback(os.close, process := os.pidfd_open(pid))
            stack.callback(os.close, copy := syscall("copy", _PIDFD_GETFD, process, descriptor, 0))
            stack.callback(os.close, network := fcntl.ioctl(copy, _SIOCGSKNS))
            return os.readlink(f"/proc/self/fd/{network}")
    return ""


def left_of(agent: AgentProcess) -> dict[str, list[str]]:
    """Return all that the host has of an agent's sandboxes, by kind."""
    node_id = agent.node_id
    groups = agent.cgroups("")
    inside = {pid for group in groups for pid in group.split()[1:]}
    return {
        "processes": sorted(inside | {str(pid) for pid, _ in find_supervisors(f"{node_id}/")}),
        "mounts": [str(path) for path in mount_points_below(agent.data_dir)],
        "cgroups": groups,
        "directories": [str(path) for path in (agent.data_dir / "sandboxes").iterdir()],
        "disks": mounted_disks(agent.data_dir / "sandboxes"),
        "sockets": sandbox_sockets(agent),
    }
