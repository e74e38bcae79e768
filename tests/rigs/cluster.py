"""The one way to start a real cluster.

    with Cluster(tmp_path, 3) as cluster:                           # three control nodes
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:  # and nodes for sandboxes
    with Hosts(path) as hosts, Cluster(path, 3, hosts=hosts) as cluster:  # for `faults.py`

A test that causes no fault and needs no flags uses the fixture `prism` instead: see `shared.py`.
"""

import asyncio
import shlex
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final, Self

from prism_client import AsyncPrism
from tests import needs
from tests.rigs import forks
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.control_node import ControlNode
from tests.rigs.hosts import START_TIMEOUT_S, Host, Hosts
from tests.rigs.programs import environment, prismctl
from tests.rigs.waiting import WAIT_S, wait_for

#: How much of the end of each log a failure shows.
_LOG_SHOWN_MAX: Final = 8000


class Cluster:
    """Control nodes n1, n2 and so on, and agents. They run until the end of a `with` block.

    Only `async with` has agents and a client. If the block fails, the ends of the logs are printed.

    Args:
        directory: For data and logs. Each daemon has a directory with its name there.
        size: The number of control nodes.
        flags: Further flags of each prismd.
        prelude: Python code that each prismd runs first, such as `preludes.short_lease(4)`.
        agents: The names of the first agents. `add_agents` adds others.
        agent_flags: Further flags of the first agents.
        agent_prelude: Python code that the first agents run first.
        request_timeout_s: For the calls of `prism`.
        start: With False, the block starts the control nodes itself.
        hosts: With them, each control node gets a new host, on which it has a disk.

    Attributes:
        nodes: The control nodes. Tests may add and remove some.
        agents: The agents that run or that a test has killed, by their names.
        control: The control node to call. If there are several, it was a follower at the start,
            so that calls are forwarded.
        prism: A client of `control`.
    """

    prism: AsyncPrism

    def __init__(
        self,
        directory: Path,
        size: int = 1,
        *flags: str,
        prelude: str = "",
        agents: Sequence[str] = (),
        agent_flags: Sequence[str] = (),
        agent_prelude: str = "",
        request_timeout_s: float = WAIT_S,
        start: bool = True,
        hosts: Hosts | None = None,
    ) -> None:
        self.directory = directory
        self.nodes = [ControlNode(directory / f"n{i}", f"n{i}", flags) for i in range(1, size + 1)]
        self.control = self.nodes[0]
        self.agents: dict[str, AgentProcess] = {}
        self._must_start = start
        self._request_timeout_s = request_timeout_s
        self._first_agents = agents
        self._agent_flags = agent_flags
        self._agent_prelude = agent_prelude
        self._stack = AsyncExitStack()
        self._hosts = hosts
        if hosts:
            for node in self.nodes:
                node.move_to(hosts.add())
                node.host.add_memory_disk(hosts.control_disk_bytes)
        join = ",".join(node.raft for node in self.nodes)
        formation = (
            ["--bootstrap"] if size == 1 else [f"--bootstrap-expect={size}", f"--join={join}"]
        )
        for node in self.nodes:
            node.flags = (*node.flags, *formation)
            if prelude:
                node.program = ("-c", f"{prelude}\nfrom prism_control.main import main; main()")

    def __enter__(self) -> Self:
        assert not self._first_agents, "a cluster with agents needs `async with`"
        return self._begin()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for node in self.nodes:
            node.close()
            if kind is not None:
                _show_log(node.name, node.log)

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            self._begin()
            stack.push(self.__exit__)
            token = self.control.token if self._must_start and self.control.is_closed else None
            client = AsyncPrism(
                self.control.api, token=token, request_timeout=self._request_timeout_s
            )
            if self._first_agents:
                agents = self.run_agents(
                    *self._agent_flags, names=self._first_agents, prelude=self._agent_prelude
                )
                await stack.enter_async_context(agents)
            stack.push_async_exit(self._stack)
            self.prism = await stack.enter_async_context(client)
            self._all = stack.pop_all()
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self._all.__aexit__(*error)

    def _begin(self) -> Self:
        try:
            return self.start() if self._must_start else self
        except BaseException as error:
            self.__exit__(type(error))
            raise

    # ── control nodes ──

    def start(self) -> Self:
        """Start all control nodes at once, and wait until all are ready."""
        for node in self.nodes:
            node.start()
        if self._hosts:
            self.wait_healthy(START_TIMEOUT_S)
        self.wait_ready()
        self.control = (self.followers() or self.nodes)[0] if self.nodes[1:] else self.nodes[0]
        return self

    def wait_ready(self) -> Self:
        """Wait until all running control nodes are ready."""
        for node in self.running:
            node.wait_ready()
        return self

    def wait_running(self) -> None:
        """Wait until all control nodes answer. A busy machine needs many seconds for a start."""
        wait_for("all nodes run", lambda: all(it.readyz()[0] for it in self.nodes), START_TIMEOUT_S)

    def wait_healthy(self, timeout_s: float = WAIT_S) -> float:
        """Wait until all control nodes report the same leader. Return the seconds that it took."""

        def is_healthy() -> bool:
            first, *others = (node.readyz() for node in self.nodes)
            return first[0] == 200 and all(it == first for it in others)

        started_s = time.monotonic()
        wait_for("all nodes report the same leader", is_healthy, timeout_s)
        return time.monotonic() - started_s

    @property
    def api(self) -> str:
        """The addresses of all control nodes, with commas between them."""
        return ",".join(node.api for node in self.nodes)

    @property
    def running(self) -> list[ControlNode]:
        """The control nodes whose process runs or has not been waited for."""
        return [node for node in self.nodes if node.process is not None]

    def leader(self, timeout_s: float = WAIT_S) -> ControlNode:
        """Wait until a control node leads, and return it."""
        return wait_for(
            "a leader", lambda: next((n for n in self.running if n.leads), None), timeout_s
        )

    def followers(self) -> list[ControlNode]:
        """Return the running control nodes other than the leader."""
        leader = self.leader()
        return [node for node in self.running if node is not leader]

    # ── agents ──

    @asynccontextmanager
    async def run_agents(
        self, *flags: str, names: Sequence[str] = ("one", "two"), prelude: str = ""
    ) -> AsyncIterator[dict[str, AgentProcess]]:
        """Run agents for the block, which begins when their nodes are READY. Yield them by name.

        Each has the runtime `namespaces` unless `flags` name another, and the label n=NAME. It
        joins with a token if the cluster has its own authority.
        """
        needs.sandboxes.check()
        leader = await asyncio.to_thread(self.leader)
        found: dict[str, AgentProcess] = {}
        try:
            async with AsyncExitStack() as stack:
                for name in names:
                    own = (f"--name={name}", "--runtime=namespaces", f"--label=n={name}")
                    agent = AgentProcess(
                        self.directory / name, leader.api, *own, *leader.agent_flags, *flags
                    )
                    agent.program = f"{prelude}\n{agent.program}"
                    found[name] = await stack.enter_async_context(running(agent))
                self.agents |= found
                await asyncio.to_thread(leader.wait_for_ready_nodes, *names)
                yield found
        except BaseException:
            for name, agent in found.items():
                _show_log(name, agent.log.read_text(errors="replace"))
            raise
        finally:
            for name in found:
                self.agents.pop(name, None)

    async def add_agents(
        self, *flags: str, names: Sequence[str], prelude: str = ""
    ) -> dict[str, AgentProcess]:
        """Like `run_agents`, but they run until the end of the cluster's `async with` block."""
        agents = self.run_agents(*flags, names=names, prelude=prelude)
        return await self._stack.enter_async_context(agents)

    def create_agent(
        self, name: str, *flags: str, host: Host | None = None, prelude: str = ""
    ) -> AgentProcess:
        """Return an agent that the caller starts and ends, for runs with many faults.

        It is like those of `run_agents`, but it knows all control nodes, and nothing checks its
        log. On a host with a disk, its data is there. If it is still in `agents` at the end of the
        `async with` block, it is killed, and its sandboxes are removed.
        """
        own = [f"--name={name}", "--runtime=namespaces", f"--label=n={name}"]
        agent = AgentProcess(self.directory / name, self.api, *own, *flags)
        agent.program = f"{prelude}\n{agent.program}"
        if host:
            agent.move_to(host)
            if host.disk.is_mount():
                agent.data_dir = host.disk / "data"
        if agent.network and not self.control.is_closed:
            agent.flags += ("--insecure",)
        self.agents[name] = agent
        self._stack.push_async_callback(self._clear, agent)
        return agent

    async def _clear(self, agent: AgentProcess) -> None:
        if self.agents.get(agent.name) is agent and agent.log.exists():
            await agent.clear()

    # ── as a user ──

    def run(self, line: str, status: int = 0) -> str:
        """Run `prismctl LINE`, which must end with this status. Return its output and errors."""
        __tracebackhide__ = True
        variables = {"PRISM_TOKEN": self.control.token} if self.control.is_closed else {}
        done = prismctl(self.control.api, *shlex.split(line), status=status, **variables)
        return done.stdout + done.stderr

    def having(self, image: str) -> list[str]:
        """Return the nodes whose reports count as copies of an image or of snapshot://NAME."""
        if image.startswith("snapshot://"):
            found = self.control.call("GetSnapshot", name=image.removeprefix("snapshot://"))
        else:
            found = self.control.call("GetImage", image=image)
        names = [copy.node_name for copy in found.copies if not copy.is_unreachable]
        return names if len(names) == found.redundancy.reachable else []


def _show_log(name: str, text: str) -> None:
    print(f"── log of {name} ──\n{text[-_LOG_SHOWN_MAX:]}", file=sys.stderr)


@contextmanager
def fake_agent(
    directory: Path, name: str, made: Cluster, *flags: str, metadata: Any = ()
) -> Iterator[None]:
    """Run an agent with the fake runtime for the block, which begins when its node is READY."""
    arguments = [
        "-c",
        "from prism_agent.main import main; main()",
        f"--name={name}",
        "--runtime=fake",
        f"--data-dir={directory / name}",
        "--listen=127.0.0.1:0",
        "--metrics=127.0.0.1:0",
        "--control=" + ",".join(node.api for node in made.nodes),
        *flags,
    ]
    with (directory / f"{name}.log").open("ab") as log:
        process = forks.start("prism-agent", arguments, environment(), log, cwd=directory)
    try:
        wait_for(
            f"the agent {name}", lambda: not made.nodes[0].reason("GetNode", metadata, node=name)
        )
        yield
    finally:
        process.terminate()  # SIGKILL would leave the agent's cgroup behind
        process.wait(WAIT_S)
