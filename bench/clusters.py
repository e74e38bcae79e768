"""Clusters on this machine that the benchmarks start, with simulated or real sandboxes.

Their calls need a token, as those of users do.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from prism.node.v1 import node_pb2

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_agent.linux.mounts import mount_points_below
from prism_cli.bench.runner import Size
from prism_cli.bench.target import Target
from prism_client.config import load_config
from prism_client.sync.event_loop import run
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.programs import ROOT, environment
from tests.rigs.waiting import wait_for

READY_TIMEOUT_S = 60.0
#: Additional time for each simulated agent, since the agents join one after another.
JOIN_TIMEOUT_S = 0.1
#: Number of simulated agents that can connect to a new leader at once. They share one process, and
#: with more, none of them would do so in time.
RECONNECTING_MAX = 50
#: Pause before each list of the nodes, for each node. Without it, the lists keep the leader busy.
LOOK_PAUSE_S = 0.0005
CALL_TIMEOUT_S = 120.0
DISK_BYTES = 20 << 30


class LocalTarget(Target):
    """A cluster whose leader is killed before results are checked.

    Attributes:
        cluster: The control nodes.
        agents: The simulated agents, if there are any.
    """

    def __init__(self, cluster: Cluster, agents: SimulatedAgents | None = None) -> None:
        self.cluster = cluster
        self.agents = agents
        leader = cluster.leader()
        config = load_config(leader.api, CALL_TIMEOUT_S)
        super().__init__(replace(config, token=leader.token) if leader.is_closed else config)

    def connect_to_all(self) -> None:
        """Use all control nodes, the leader first, as clients should. Other workloads use one."""
        addresses = [self.cluster.leader().api, *(node.api for node in self.cluster.followers())]
        self.connect(replace(self.config, addresses=tuple(addresses)))

    def change_leader(self) -> None:
        """Kill the leader with SIGKILL, connect to the next one, and restart the killed node."""
        if self.agents is not None and self.agents.count > RECONNECTING_MAX:
            return
        leader = self.cluster.leader()
        leader.kill()
        self.connect(replace(self.config, addresses=(self.cluster.leader().api,)))
        killed_ms = time.time() * 1000
        leader.start()
        self.cluster.wait_ready()
        if self.agents is not None:
            self.agents.wait_connected(since_ms=killed_ms)

    def leader_memory_mb(self) -> float | None:
        """Return the resident memory of the leader's process."""
        process = self.cluster.leader().process
        assert process is not None
        pages = int(Path(f"/proc/{process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


class NoTarget(Target):
    """Stands for the clusters that the workloads start themselves."""

    def __init__(self) -> None:
        pass

    def remove_run(self) -> None:
        """Do nothing."""


class SimulatedAgents:
    """The agents of bench/simulated_agents.py, which all run in one child process."""

    def __init__(
        self,
        cluster: Cluster,
        count: int,
        prefix: str = "simulated",
        *,
        thin: bool = False,
        store: Path | None = None,
    ) -> None:
        self.count = count
        self.prefix = prefix
        self._cluster = cluster
        # The directory is created here, so that it is also removed if the process has to be killed.
        # It is on tmpfs if possible: real nodes each have their own disk, but these agents would
        # share one.
        tmpfs = Path("/dev/shm")
        self._directory = tempfile.TemporaryDirectory(dir=tmpfs if tmpfs.is_dir() else None)
        self.process = subprocess.Popen(
            [
                sys.executable,
                str(ROOT / "bench" / "simulated_agents.py"),
                f"--control={','.join(node.api for node in cluster.nodes)}",
                f"--agents={count}",
                f"--prefix={prefix}",
                f"--data-dir={self._directory.name}",
                *(["--thin"] if thin else []),
                *([f"--store={store}"] if store else []),
            ],
            env=environment(),
            stdin=subprocess.DEVNULL,
        )

    def wait_connected(self, since_ms: float = 0.0) -> None:
        """Wait until all agents are READY and the leader has heard from them since a time."""

        def connected() -> bool:
            if self.process.poll() is not None:
                raise AssertionError(f"simulated agents: exit status {self.process.returncode}")
            time.sleep(self.count * LOOK_PAUSE_S)
            heard = [node for node in self.nodes() if node.state == node_pb2.NODE_STATE_READY]
            return len(heard) == self.count and all(
                node.last_seen_time.ToMilliseconds() > since_ms for node in heard
            )

        timeout_s = READY_TIMEOUT_S + self.count * JOIN_TIMEOUT_S
        wait_for(f"{self.count} simulated agents", connected, timeout_s)

    def nodes(self) -> list[node_pb2.Node]:
        """Return the nodes of these agents, as the leader sees them."""
        token = ""
        found = []
        while True:
            page = self._cluster.leader().call("ListNodes", page_size=1000, page_token=token)
            found += [node for node in page.nodes if node.name.startswith(f"{self.prefix}-")]
            if not page.next_page_token:
                return found
            token = page.next_page_token

    def close(self) -> None:
        """Kill the process, also if it is stopped, and remove its data."""
        self.process.kill()
        self.process.wait()
        self._directory.cleanup()


@contextlib.contextmanager
def simulated(
    agents: int, size: Size, members: int = 3, *, thin: bool = False
) -> Iterator[LocalTarget]:
    """Run control nodes and simulated agents until the block ends."""
    with (
        tempfile.TemporaryDirectory() as directory,
        Cluster(Path(directory), members, CLOSED) as cluster,
        contextlib.closing(SimulatedAgents(cluster, size.limit(agents), thin=thin)) as started,
    ):
        started.wait_connected()
        with contextlib.closing(LocalTarget(cluster, started)) as target:
            yield target


@contextlib.contextmanager
def real(_: Size) -> Iterator[LocalTarget]:
    """Run three control nodes and an agent with real sandboxes until the block ends.

    Raises:
        AssertionError: Processes, cgroups or mounts of sandboxes are left at the end.
    """
    with (
        tempfile.TemporaryDirectory() as directory,
        Cluster(Path(directory, "control"), 3, CLOSED) as cluster,
        disk(Path(directory)) as data,
    ):
        api = ",".join(node.api for node in cluster.nodes)
        agent = AgentProcess(data / "agent", api, "--on-exit=delete")
        run(agent.start())
        try:
            with contextlib.closing(LocalTarget(cluster)) as target:
                # An agent serves before it has registered, and the first workload would be skipped.
                wait_for("a node with a runtime", target.runtimes, READY_TIMEOUT_S)
                yield target
            run(agent.end(signal.SIGTERM))
            left = (
                find_supervisors(f"{agent.node_id}/"),
                agent.cgroups(""),
                mount_points_below(agent.data_dir),
            )
            assert not any(left), f"left by the agent: {left}"
        finally:
            run(agent.clear())


@contextlib.contextmanager
def disk(directory: Path) -> Iterator[Path]:
    """Mount a new XFS file system, on which files share blocks, or return a plain directory."""
    if os.geteuid() or not shutil.which("mkfs.xfs"):
        yield directory
        return
    image = directory / "xfs"
    target = directory / "data"
    target.mkdir()
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    subprocess.run(("mkfs.xfs", "-q", str(image)), check=True)
    subprocess.run(("mount", "-o", "loop", str(image), str(target)), check=True)
    try:
        yield target
    finally:
        # The agent's file systems are unmounted shortly after the end of their last process.
        subprocess.run(("umount", "--lazy", str(target)), check=True)
