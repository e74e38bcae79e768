"""A cluster whose sandboxes are all on one node, so that one fault hits many calls."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from pathlib import Path
from typing import Any

from prism_client import AsyncSandbox
from prism_client.aio.connection import Connection
from prism_client.config import load_config
from tests.rigs import faults
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.waiting import until

#: The node dies; it stands still until its sandboxes run elsewhere; only its agent restarts; it is
#: drained.
FAULTS = ("kill", "freeze", "restart", "drain")
_DURING = {
    "kill": faults.agent_killed,
    "freeze": faults.agent_frozen,
    "restart": faults.agent_killed,
    "drain": contextlib.nullcontext,
}


class Lab:
    """Two nodes take turns, and a third one has room only for logs."""

    def __init__(self, cluster: Cluster, connection: Connection) -> None:
        self.cluster = cluster
        self.control = cluster.control
        self.prism = cluster.prism
        self.agents = {name: cluster.agents[name] for name in ("one", "two")}
        #: The node with the sandboxes, and the one that is cordoned until the next fault.
        self.nodes = ["one", "two"]
        self.connection = connection

    async def call(self, method: str, **fields: Any) -> Any:
        return await asyncio.to_thread(self.control.call, method, **fields)

    async def create(self, **options: Any) -> AsyncSandbox:
        sandbox = await self.prism.create(on_node_loss="restore", **options)
        await sandbox.exec("true")
        return sandbox

    def begin(self, call: Awaitable[Any]) -> "asyncio.Future[Any]":
        """Begin a call whose error must not end the other calls."""
        return asyncio.ensure_future(call)  # noqa: TID251

    def hold(self, sandbox_id: str, point: str, node: int = 0) -> Path:
        """Hold the calls of a sandbox on its node, or on its next one."""
        path = self.agents[self.nodes[node]].data_dir / f"hold-{point}-{sandbox_id}"
        path.touch()
        return path

    async def interrupt(
        self, fault: str, calls: Mapping[str, tuple[str, Awaitable[Any]]]
    ) -> list[Any]:
        """Bring a call of each sandbox to its point, and strike. Return the results or errors."""
        paths = [self.hold(key, point) for key, (point, _) in calls.items()]
        tasks = [self.begin(call) for _, call in calls.values()]
        for path, task in zip(paths, tasks, strict=True):
            await reached(path, task)
        await self.strike(fault)
        return await asyncio.gather(*tasks, return_exceptions=True)

    async def strike(self, fault: str) -> None:
        """Cause a fault, and return when the sandboxes and all nodes run again."""
        agent = self.agents[self.nodes[0]]
        async with _DURING[fault](agent):
            if fault != "restart":
                await self._take_turns(is_drain=fault == "drain")
            for path in agent.data_dir.glob("hold-*"):
                path.unlink()
            await until(self._have_arrived)
        await asyncio.to_thread(self.control.wait_for_ready_nodes, *self.cluster.agents)

    async def kill_node(self) -> list[str]:
        """Kill the agent that has all sandboxes, and the sandboxes. Return their ids."""
        agent = self.agents[self.nodes[0]]
        await agent.kill()  # first, so that it starts no other sandbox
        killed = [it.id for it in await self.prism.sandboxes() if agent.supervised(it.id)]
        await faults.kill_node(agent)
        await self._take_turns(is_drain=False)
        return killed

    async def _take_turns(self, *, is_drain: bool) -> None:
        name, other = self.nodes
        await self.call("UncordonNode", node=other)
        if is_drain:
            await faults.drain_node(self.agents[name], self.connection)
        else:
            await self.call("CordonNode", node=name)
        self.nodes.reverse()

    async def _have_arrived(self) -> bool:
        found = (await self.call("ListSandboxes", page_size=1000)).sandboxes
        found = [it for it in found if it.name != "filler"]
        return all(it.node_name == self.nodes[0] and it.HasField("ready_time") for it in found)


async def reached(path: Path, call: "asyncio.Future[Any]") -> None:
    """Wait until a call is held, or has ended because it does not pass that point."""

    async def is_there() -> bool:
        return call.done() or bool(path.stat().st_size)  # noqa: ASYNC240

    await until(is_there)


@contextlib.asynccontextmanager
async def run_lab(
    directory: Path, slack: int, plant: str = "", flags: Sequence[str] = ()
) -> AsyncIterator[Lab]:
    """Run a cluster. `plant` names a function of `points`, and `flags` are for the two nodes."""
    prelude = "from tests.rigs.agent import points\n"
    prelude += f"points.{plant}()\npoints.install()" if plant else "points.install()"
    async with Cluster(
        directory,
        prelude=short_lease(6 * slack),
        agents=["one", "two"],
        agent_flags=["--memory=1Ti", "--cpu=256", *flags],
        agent_prelude=prelude,
    ) as cluster:
        await cluster.add_agents("--slots=1", names=["logs"])
        connection = Connection(load_config(cluster.api))
        try:
            lab = Lab(cluster, connection)
            await lab.call("CordonNode", node="two")
            await lab.prism.create(name="filler", node="logs")
            yield lab
        finally:
            await connection.close()
