"""A cluster and helpers for the tests in which sandboxes recover from their histories."""

import asyncio
import contextlib
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

from prism.node.v1 import node_pb2

from prism_client import AsyncSandbox
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.object_store import ObjectStore
from tests.rigs.preludes import QUICK_RETRIES, short_lease
from tests.rigs.waiting import until, wait_for

_Result = TypeVar("_Result")
#: For agents: while their directory has the file `mute`, they send no segment. While it has `deaf`,
#: they load only the metadata of snapshots. While it has `no-packs`, they send only segments.
_SWITCHES = """
import asyncio, os, sys
from prism_agent.data.logs.sending import Sender
from prism_agent.data.content.loader import Loader
def held(function, name):
    async def call(*arguments, **options):
        while os.path.exists(sys.argv[1].removeprefix("--data-dir=") + "/" + name):
            await asyncio.sleep(0.02)
        return await function(*arguments, **options)
    return call
from prism_agent.data.logs.segment import is_pack
send = held(Sender._send, "mute")
Sender._send = lambda self, it: (held(send, "no-packs") if is_pack(it) else send)(self, it)
Loader.fetch_all = held(Loader.fetch_all, "deaf")
from prism_agent.sandboxes.history import writer
writer._LEAVE_WAIT_S = 1.0
"""


class HistoryLab(Cluster):
    """Nodes one to four, or fewer, with short times and with the switches of `_SWITCHES`.

    Args:
        directory: For data and logs.
        store: Where steps get their second copy; None for another node.
        lease_s: After about this time, a silent node is lost.
        flags: Further flags of the agents.
        nodes: The number of agents.
        prelude: Python code that each agent runs first.
        control_prelude: The same for the control node.
    """

    def __init__(
        self,
        directory: Path,
        store: ObjectStore | None,
        lease_s: int,
        *flags: str,
        nodes: int = 2,
        prelude: str = "",
        control_prelude: str = "",
    ) -> None:
        super().__init__(
            directory,
            prelude=short_lease(lease_s) + control_prelude,
            agents=("one", "two", "three", "four")[:nodes],
            agent_flags=(*flags, *store_flags(store)),
            agent_prelude=QUICK_RETRIES + _SWITCHES + prelude,
        )

    async def episode(self, steps: int, **options: Any) -> tuple[AsyncSandbox, str]:
        """Return a sandbox whose file `a` has a line for each step, and its node."""
        sandbox = await self.prism.create(on_node_loss="restore", **options)
        for number in range(1, steps + 1):
            await sandbox.exec(f"echo {number} >> a", check=True)
        await replicated(self.prism, sandbox)
        return sandbox, (await sandbox.info()).node

    def other(self, *names: str) -> str:
        return next(it for it in self.agents if it not in names)

    @contextlib.contextmanager
    def only(self, node: str) -> Iterator[None]:
        """Place the sandboxes of the block on one node, without binding them to it."""
        others = [it for it in self.agents if it != node]
        for name in others:
            self.control.call("CordonNode", node=name)
        yield
        for name in others:
            self.control.call("UncordonNode", node=name)

    def switch(self, node: str, name: str) -> Path:
        return self.agents[node].data_dir / name

    def holders(self) -> list[str]:
        return [name for name, it in self.agents.items() if any(it.data_dir.glob("steps/log-*/0"))]

    def wait_until_lost(self, name: str) -> None:
        lost = node_pb2.NODE_STATE_LOST
        wait_for(f"{name} is lost", lambda: self.control.call("GetNode", node=name).state == lost)

    async def lose(self, *names: str) -> None:
        for name in names:
            await self.agents[name].kill()
        for name in names:
            self.wait_until_lost(name)

    def row(self, sandbox: AsyncSandbox) -> Any:
        return self.control.call("GetSandbox", sandbox=sandbox.id)


def store_flags(store: ObjectStore | None) -> list[str]:
    """Return the flags of an agent that uses this object store, if there is one."""
    return [f"--object-store={store.url}"] if store else []


async def recovered(sandbox: AsyncSandbox) -> str:
    """Return the lines of the file `a`, which the sandbox has after a recovery."""
    lines = (await sandbox.exec("cat a", check=True)).stdout
    assert (await sandbox.info()).restored_step is not None
    return lines.replace("\n", "")


async def held(call: Coroutine[Any, Any, _Result], time_s: float = 1) -> asyncio.Task[_Result]:
    """Start a call, and check that it gets no answer for some time."""
    task = asyncio.create_task(call)  # noqa: TID251 - the test awaits it later
    await asyncio.wait([task], timeout=time_s)
    assert not task.done(), task.result()
    return task


async def has_recovered(cluster: Cluster, sandbox: AsyncSandbox, count: int) -> None:
    """Wait until a sandbox runs again, without a call that would get the error."""

    async def runs() -> bool:
        found = await asyncio.to_thread(cluster.control.call, "GetSandbox", sandbox=sandbox.id)
        return bool(found.recoveries == count and found.HasField("ready_time"))

    try:
        await until(runs)
    except TimeoutError as error:
        error.add_note(str(cluster.control.call("GetSandbox", sandbox=sandbox.id)))
        raise


async def drain(cluster: Cluster, sandbox: AsyncSandbox, count: int) -> None:
    """Let a sandbox recover for the `count`th time."""
    node = (await sandbox.info()).node
    await asyncio.to_thread(cluster.control.call, "DrainNode", node=node)
    await has_recovered(cluster, sandbox, count)
    await asyncio.to_thread(cluster.control.call, "UncordonNode", node=node)


async def remove_node(cluster: Cluster, node: str) -> None:
    """Kill an agent and remove its node, so that nothing waits for the end of its lease."""
    await cluster.agents[node].kill()
    cluster.control.call("DeleteNode", node=node, force=True)


#: For control nodes: a lag is reported after two seconds.
QUICK_REPORTS = """
from prism_control.data.histories import log_keeper
log_keeper._LAG_MS_MAX, log_keeper._POLL_S = 2000, 0.5
"""
