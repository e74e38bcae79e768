"""Three control nodes and four nodes with TLS, each with its own network namespace and disk."""

import asyncio
import itertools
import os
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psutil
from prism.cluster.v1 import cluster_pb2, join_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_client import PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.config import load_config
from prism_contract import operator_file
from tests.chaos.waiting import wait_until
from tests.integration.agent.process import AgentProcess
from tests.integration.harness import environment, wait_for
from tests.nemesis.hosts import START_TIMEOUT_S, Host, Hosts
from tests.nemesis.network import CLIENTS, Machine, run
from tests.object_store import ObjectStore, run_object_store
from tests.soak import daemons

#: Two nodes can be away together, and a second copy needs two others.
NODES: Final = 4
#: The size of a node's disk, which is a sparse file.
_DISK: Final = "32G"
#: The same in a full run. A disk that is 90 % full must still have room for steps of 1 GB.
_FULL_RUN_DISK: Final = "128G"
#: A real store has its own CPUs. Moto serves one request at a time, so with only the share of one
#: busy process, requests time out in its queue, and their retries keep that queue full.
_STORE_NICENESS: Final = -10


class Node(Machine):
    """A machine with an agent. After `destroy`, `install` makes a new node at its address."""

    def __init__(self, index: int, directory: Path, is_full: bool) -> None:
        super().__init__(10 + index)
        self._is_full = is_full
        self._names = (f"w{index}-{it}" for it in itertools.count())
        self.disk = directory / f"w{index}"
        self.name = ""
        self.id = ""
        #: Whether the agent should run now.
        self.is_up = False

    async def install(self, api: str, *flags: str) -> None:
        self.name = next(self._names)
        self.agent = AgentProcess(
            self.disk / "data",
            api,
            f"--name={self.name}",
            f"--listen={self.address}:7117",
            f"--metrics={self.address}:9421",
            "--runtime=auto" if self._is_full else "--runtime=namespaces",
            *flags,
            prefix=self.prefix,
        )
        self.agent.program = f"from {daemons.__name__} import run_agent; run_agent()"
        self.agent.log = self.disk.with_name(f"{self.name}.log")
        await asyncio.to_thread(self._mount_new_disk)
        await self.start()

    def _mount_new_disk(self) -> None:
        image = self.disk.with_suffix(".img")
        size = _DISK
        options = "loop,noinit_itable"
        if self._is_full:
            size = _FULL_RUN_DISK
            options += ",discard"  # otherwise the file keeps each block that was ever written
        self.disk.mkdir()
        run("mkfs.ext4", "-qm0", "-Jsize=256", "-Elazy_journal_init", str(image), size)
        run("mount", "-o", options, str(image), str(self.disk))
        image.unlink()  # so its space is freed however the run ends

    async def start(self) -> None:
        await self.agent.start()
        self.id = self.agent.node_id
        self.is_up = True

    async def stop(self, number: signal.Signals) -> int:
        """End only the agent, and return its exit status."""
        self.is_up = False
        return await self.agent.end(number)

    def signal_all(self, number: signal.Signals) -> None:
        """Send a signal to the daemons and the sandboxes of this machine."""
        supervisors = (pid for pid, _ in find_supervisors(f"{self.id}/"))
        for pid in (*processes_of(self), *supervisors):
            with suppress(psutil.NoSuchProcess):
                for each in (top := psutil.Process(pid), *top.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        if number == signal.SIGKILL or not _is_gvisor_stub(each):
                            each.send_signal(number)

    async def kill(self) -> None:
        await self.stop(signal.SIGKILL)
        self.signal_all(signal.SIGKILL)

    def connect(self, is_connected: bool) -> None:
        run("ip", "link", "set", self._outer, "up" if is_connected else "down")

    async def destroy(self) -> None:
        if self.disk.is_mount():
            await self.kill()
            await self.agent.clear()
            await asyncio.to_thread(run, "umount", "--lazy", str(self.disk))
            self.disk.rmdir()


def _is_gvisor_stub(process: psutil.Process) -> bool:
    """Return whether gVisor's kernel controls a process. It uses SIGSTOP itself for that."""
    return process.name() in ("exe", "gvisor_sentry") and not any(process.cmdline())


def processes_of(machine: Machine) -> list[int]:
    """Return the daemon of a machine and its helpers. Sandboxes have other network namespaces."""
    wanted = os.stat(f"/run/netns/{machine.namespace}").st_ino
    found = []
    for pid in psutil.pids():
        with suppress(OSError):
            if os.stat(f"/proc/{pid}/ns/net").st_ino == wanted:
                found.append(pid)
    return found


class SoakCluster:
    """The first control node and the first node never restart: a restart would hide their leaks."""

    def __init__(
        self, hosts: Hosts, store: ObjectStore | None, directory: Path, is_full: bool
    ) -> None:
        self.hosts = hosts
        self.store = store
        self.directory = directory
        self.nodes = [Node(index, directory, is_full) for index in range(NODES)]
        #: For each outage of the quorum, how long a client has tried in vain to write.
        self.outages_s: list[float] = []
        self.api = ",".join(host.api for host in hosts.all)
        file = hosts.all[0].data / operator_file.FILE_NAME
        self.token = wait_for("the operator's token", lambda: operator_file.read(file)).token
        self.environment = environment() | {"PRISM_API": self.api, "PRISM_TOKEN": self.token}
        self.connection = Connection(load_config(self.api, START_TIMEOUT_S, self.token))

    async def call(self, method: Callable[[Stubs], Any], request: Any) -> Any:
        return await self.connection.call(method, request)

    async def create_project(self, name: str, isolation: str = "") -> None:
        request = project_pb2.CreateProjectRequest(name=name, request_id=name, isolation=isolation)
        await self.call(lambda it: it.projects.CreateProject, request)

    async def install(self, node: Node) -> None:
        request = join_pb2.CreateJoinTokenRequest()
        token = await self.call(lambda it: it.joining.CreateJoinToken, request)
        store = [f"--object-store={self.store.url}"] if self.store else []
        await node.install(self.api, f"--join-token={token.secret}", *store)
        await self.wait_ready(node)

    async def wait_ready(self, node: Node) -> None:
        async def is_ready() -> bool:
            found = await self.call(lambda it: it.nodes.ListNodes, node_pb2.ListNodesRequest())
            return (node.id, node_pb2.NODE_STATE_READY) in [(it.id, it.state) for it in found.nodes]

        await wait_until(f"{node.name} is ready", is_ready, START_TIMEOUT_S, 0.5)

    async def make_leader(self, host: Host) -> None:
        async def leads() -> bool:
            request = cluster_pb2.TransferLeadershipRequest(control_node=host.name)
            with suppress(PrismError):  # it leads already, or is still behind
                await self.call(lambda it: it.cluster.TransferLeadership, request)
            return await asyncio.to_thread(lambda: host.leads)

        await asyncio.to_thread(self.hosts.wait_healthy, START_TIMEOUT_S)
        await wait_until(f"{host.name} leads", leads, START_TIMEOUT_S, 0.5)

    def crashed(self) -> list[str]:
        """Return the names of the daemons that have ended by themselves."""
        hosts = [it.name for it in self.hosts.all if it.pid and not it.is_running]
        return hosts + [it.name for it in self.nodes if it.is_up and not it.agent.alive]

    async def save_evidence(self, directory: Path) -> None:
        """Save the Raft log, what `prismctl` shows, and the processes and files of all machines."""
        directory.mkdir()  # noqa: ASYNC240
        with suppress(OSError):  # files come and go
            await asyncio.to_thread(shutil.copytree, self.hosts.all[0].data, directory / "n0")
        script = """
            ps -eo pid,ppid,stat,rss,nlwp,time,wchan:20,args >processes
            ls -l /proc/[0-9]*/fd >descriptors; cat /proc/mounts >mounts
            find ../w?/data -xdev -printf '%p %y %kK %TT\\n' >files
            for project in honest hostile large; do
                "$@" --project $project ls -o json >sandboxes-$project.json
            done
            "$@" info >info; "$@" node ls -o json >nodes.json
        """
        shell = await asyncio.create_subprocess_exec(
            "sh",
            "-c",
            f"exec 2>errors; {script}",
            "sh",
            sys.executable,
            "-m",
            "prism_cli",
            cwd=directory,
            env=self.environment,
        )
        await shell.wait()


def _start_store(stack: AsyncExitStack) -> ObjectStore:
    os.nice(_STORE_NICENESS)  # only the store's threads inherit it
    try:
        return stack.enter_context(run_object_store(CLIENTS))
    finally:
        os.nice(-_STORE_NICENESS)


@asynccontextmanager
async def soak_cluster(
    directory: Path, has_store: bool, hour_s: int, is_full: bool
) -> AsyncIterator[SoakCluster]:
    """Run a cluster for the block. The caller must be in new namespaces."""
    os.environ[daemons.HOUR] = str(hour_s)
    hosts = Hosts(3, directory)
    for host in hosts.all:
        host.disk_bytes = 4 * 2**30  # the index of the archive wants 2 GiB to be free
        host.module = daemons.__name__
        host.flags = (
            f"--archive-delay={hour_s // 2}",
            f"--cleanup-delay={hour_s}",
            "--copies=2",
            f"--snapshot-entries={25 * hour_s}",
        )
    async with AsyncExitStack() as stack:
        stack.enter_context(hosts)
        store = _start_store(stack) if has_store else None
        cluster = SoakCluster(hosts, store, directory, is_full)
        stack.push_async_callback(cluster.connection.close)
        await cluster.make_leader(hosts.all[0])
        async with asyncio.TaskGroup() as group:
            for node in cluster.nodes:
                node.build()
                stack.push_async_callback(node.destroy)
                group.create_task(cluster.install(node))
        yield cluster
