"""A temporary cluster whose daemons can come from another checkout, and the figures of a case."""

import asyncio
import contextlib
import logging
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from bench.object_store import run_store
from prism_cli.bench.report import format_figure
from prism_cli.bench.trees import INSTALL, Tree, read_command
from prism_client import AsyncPrism, AsyncSandbox, Result
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import import_image
from prism_client.config import load_config
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.programs import ROOT, environment

#: Where sandboxes write their large steps.
DIRECTORY: Final = "/v"
#: The limit for each call. Old commits need minutes for some.
TIMEOUT_S: Final = 900
#: The name under which the user's image is imported.
_IMAGE: Final = "localhost/large-steps:1"
#: Replaces the generated install if there is an image.
_PIP: Final = (
    "python3 $(ls /usr/share/python-wheels/pip-*.whl)/pip install --quiet --no-index "
    f"--no-compile --find-links /wheels --target {DIRECTORY} pandas pytest"
)


@dataclass(frozen=True, slots=True)
class Setup:
    """What a case runs on."""

    #: Whether steps go to an object store, and not to another node.
    has_store: bool
    #: A factor for the number of generated files and bytes.
    scale: float = 1.0
    #: The checkout of the daemons. The SDK is always that of this checkout.
    code: Path = ROOT
    #: A tar file of a root file system with python3-venv, and the wheels for `_PIP` in /wheels.
    image: Path | None = None


class Lab:
    """One control node, the nodes that a case starts, and a client."""

    def __init__(self, setup: Setup, stack: contextlib.AsyncExitStack) -> None:
        self.setup = setup
        self.figures: dict[str, float] = {}
        self.errors = Counter[str]()
        self._stack = stack
        #: The image of new sandboxes.
        self.image = "host"
        temporary = tempfile.TemporaryDirectory(prefix="prism-bench-")
        self._directory = Path(stack.enter_context(temporary))
        self._store = None
        if setup.has_store:
            self._store = stack.enter_context(run_store(self._directory / "store")).proxy
        control = stack.enter_context(Cluster(self._directory / "control", 1, CLOSED, start=False))
        control.nodes[0].code = setup.code
        self.leader = control.start().leader()
        self.prism = AsyncPrism(self.leader.api, token=self.leader.token, request_timeout=TIMEOUT_S)
        stack.push_async_callback(self.prism.close)

    async def start_node(self, name: str, role: str = "work", prelude: str = "") -> AgentProcess:
        """Start an agent after the Python code `prelude`. Only the role `work` gets sandboxes."""
        code = self.setup.code
        flags = [f"--name={name}", f"--label=role={role}", "--runtime=namespaces"]
        if self._store:
            flags.append(f"--object-store={self._store.url}")
        prefix = ("env", "-C", str(code), f"PYTHONPATH={environment(code)['PYTHONPATH']}")
        agent = AgentProcess(self._directory / name, self.leader.api, *flags, prefix=prefix)
        agent.program = f"{prelude}\n{agent.program}"
        await agent.start()
        self._stack.push_async_callback(agent.clear)
        # The cleanup after a killed agent warns of each leftover.
        logging.getLogger("prism_agent").setLevel(logging.ERROR)
        await asyncio.to_thread(self.leader.wait_for_ready_nodes, name)
        return agent

    async def use_image(self, node: str) -> None:
        """Import the user's image on a node, if there is one. New sandboxes then use it."""
        if self.setup.image:
            connection = Connection(load_config(self.leader.api, TIMEOUT_S, self.leader.token))
            self._stack.push_async_callback(connection.close)
            with self.setup.image.open("rb") as archive:
                await import_image(connection, archive, _IMAGE, node, rootfs=True)
            self.image = _IMAGE

    async def create_one(self, *, is_restorable: bool) -> AsyncSandbox:
        """Return a sandbox that has run a command, and has room for real work."""
        sandbox = await self.prism.create(
            self.image,
            cpu=2,
            memory="2Gi",
            disk="4Gi",
            on_node_loss="restore" if is_restorable else "lost",
            node_selector={"role": "work"},
        )
        await append_line(sandbox)
        return sandbox

    async def create(self, count: int) -> list[AsyncSandbox]:
        """Return restorable sandboxes whose image and first steps are replicated."""
        sandboxes = await self.prism.create_many(
            count, self.image, cpu=2, on_node_loss="restore", node_selector={"role": "work"}
        )
        await asyncio.gather(*map(append_line, sandboxes))
        return sandboxes

    async def warm(self, node: str) -> None:
        """Let a node run a sandbox, and give it the whole image."""
        read = "find / -xdev -type f -exec cat {} + >/dev/null" if self.image == _IMAGE else "true"
        async with self.prism.create(self.image, node=node) as sandbox:
            await sandbox.exec(read, check=True, timeout=TIMEOUT_S)

    async def write(self, sandbox: AsyncSandbox, tree: Tree) -> Result:
        """Make a large step. Its output is the digest of what the sandbox has read at its end."""
        command = tree.write_command(DIRECTORY, 1, self.setup.scale)
        if tree == INSTALL and self.image == _IMAGE:
            command = _PIP
        command += f" && {read_command(DIRECTORY)}"
        return await sandbox.exec(command, check=True, timeout=TIMEOUT_S)

    async def compare(self, sandbox: AsyncSandbox, written: Result) -> None:
        """Count an error if a sandbox does not have the files of a step."""
        found = await sandbox.exec(read_command(DIRECTORY), check=True, timeout=TIMEOUT_S)
        if found.stdout != written.stdout:
            self.errors["WRONG_TREE"] += 1
            print(f"  WRONG TREE: {found.stdout!r}, not {written.stdout!r}", file=sys.stderr)

    def archive(self, name: str, agent: AgentProcess, sandbox: AsyncSandbox) -> None:
        """Time `tar | zstd -1` from a sandbox's files to the node's disk, with the host's tools."""
        supervisor = psutil.Process(agent.supervised(sandbox.id)[0])
        processes = (*supervisor.children(recursive=True), supervisor)
        paths = (Path(f"/proc/{each.pid}/root{DIRECTORY}") for each in processes)
        source = next(path for path in paths if path.is_dir())
        command = ["bash", "-o", "pipefail", "-c", f"tar -C {source} -c . | zstd -1"]
        with tempfile.TemporaryFile(dir=self._directory) as file:
            with self.timed(f"{name}_tar_s"):
                subprocess.run(command, stdout=file, check=True)
            self.report(f"{name}_tar_mb", file.tell() / 1e6)

    def traffic(self) -> Counter[str]:
        """Return the counts of the object store so far."""
        return self._store.counts() if self._store else Counter()

    def report(self, name: str, value: float) -> None:
        """Keep a figure, and print it."""
        self.figures[name] = value
        print("  " + ": ".join(format_figure(name, [value])), file=sys.stderr)

    @contextlib.contextmanager
    def timed(self, name: str) -> Iterator[None]:
        """Report the seconds of a block."""
        began_s = time.monotonic()
        yield
        self.report(name, time.monotonic() - began_s)


async def append_line(sandbox: AsyncSandbox) -> float:
    """Return the seconds from the start of a small step until it is replicated."""
    return await time_step(sandbox, "echo line >>/log")


async def time_step(sandbox: AsyncSandbox, command: str) -> float:
    """Return the seconds from the start of a command until its step is replicated."""
    began_s = time.monotonic()
    await sandbox.exec(command, check=True, timeout=TIMEOUT_S)
    return time.monotonic() - began_s


@contextlib.asynccontextmanager
async def open_lab(setup: Setup) -> AsyncIterator[Lab]:
    """Run a cluster that has a place for replicas, but no node for sandboxes yet."""
    async with contextlib.AsyncExitStack() as stack:
        lab = Lab(setup, stack)
        if not setup.has_store:
            await lab.start_node("peer", role="replica")
        yield lab
