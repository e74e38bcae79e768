"""A cluster and a mirror for its downloads, all in network namespaces of the test."""

import asyncio
import contextlib
import hashlib
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from prism.node.v1 import node_pb2, node_pb2_grpc

from prism_agent.network.proxy.authority import issue, open_authority, read_certificate
from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.rpc.channels import open_channel
from tests import needs
from tests.rigs import forks
from tests.rigs.agent import unprivileged
from tests.rigs.agent.process import running
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.fakes import download_mirror as mirror
from tests.rigs.fakes.download_mirror import content
from tests.rigs.fakes.internet import FakeInternet, InternetAgent
from tests.rigs.programs import environment, prismctl
from tests.rigs.waiting import WAIT_S, until

HOST, OTHER, INTERNAL, SIX = (f"{it}.example.org" for it in ("mirror", "other", "internal", "six"))
URL = f"https://{HOST}"


@dataclass
class World:
    """The cluster and its mirror.

    Attributes:
        directory: That of the mirror.
        api: The address of the control node, for the test.
    """

    directory: Path
    internet: FakeInternet
    control: ControlNode
    api: str
    prism: AsyncPrism
    stack: contextlib.AsyncExitStack
    agents: dict[str, InternetAgent] = field(default_factory=dict)

    async def add_node(
        self,
        name: str,
        runtime: str = "namespaces",
        *flags: str,
        prelude: str = "",
        is_rootless: bool = False,
    ) -> None:
        """Start an agent, and wait until its node is READY."""
        parent = self.directory.parent
        user = dict[str, Any]()
        if is_rootless:
            parent = self.stack.enter_context(unprivileged.home())
            trusted = shutil.copy(self.directory / "ca.pem", parent)
            prefix = "env", f"SSL_CERT_FILE={trusted}", *unprivileged.with_subordinate_ids(parent)
            user = {"prefix": prefix, "python": unprivileged.python_command()}
        agent = self.agents[name] = InternetAgent(
            self.internet,
            parent / name,
            self.control.api,
            f"--name={name}",
            f"--label=n={name}",
            f"--runtime={runtime}",
            "--on-exit=delete",
            "--egress",
            f"--dns-servers={mirror.DNS_ADDRESS}",
            *flags,
            **user,
        )
        agent.program = f"{prelude}\n{agent.program}"
        await self.stack.enter_async_context(running(agent))
        async with open_channel(self.api) as channel:
            nodes = node_pb2_grpc.NodeServiceStub(channel)

            async def is_ready() -> bool:
                listed = await nodes.ListNodes(node_pb2.ListNodesRequest(), timeout=WAIT_S)
                ready = (it.name for it in listed.nodes if it.state == node_pb2.NODE_STATE_READY)
                return name in ready

            await until(is_ready)

    async def create(
        self, downloads: str = "cache", node: str = "one", prism: Any = None, **options: Any
    ) -> AsyncSandbox:
        """Return a new sandbox. Unless it replays, it may reach all hosts of the mirror."""
        if not downloads.startswith("replay"):
            options.setdefault("allow_dns", ["*.example.org"])
        created: AsyncSandbox = await (prism or self.prism).create(
            downloads=downloads, node_selector={"n": node}, wait_for_node=True, **options
        )
        return created

    async def restart(self, node: str) -> None:
        """Kill an agent, and return when the next one serves its sandboxes."""
        await self.agents[node].kill()
        await self.agents[node].start()
        await (await self.create("direct", node)).delete()

    def requests(self, path: str = "") -> list[dict[str, str]]:
        """Return the headers of the requests that the mirror has got for paths that begin so."""
        lines = map(json.loads, (self.directory / "requests").read_text().splitlines())
        return [{k.lower(): v for k, v in it[2].items()} for it in lines if it[1].startswith(path)]

    async def prismctl(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        """Run prismctl, which must end with this status."""
        return await asyncio.to_thread(prismctl, self.api, *arguments, status=status)


async def run(sandbox: AsyncSandbox, script: str) -> str:
    """Run a script that must succeed, and return its output."""
    result = await sandbox.exec(["bash", "-euo", "pipefail", "-c", script], timeout=120)
    assert result.exit_code == 0, result.stdout + result.stderr
    return result.stdout


async def curl(sandbox: AsyncSandbox, *arguments: str) -> str:
    """Return the output of curl, and its exit status if that is not 0."""
    result = await sandbox.exec(["curl", "-sg", "--max-time", "60", *arguments])
    return result.stdout + (f"<{result.exit_code}>" if result.exit_code else "")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[World]:
    """A world with the nodes `one` and `two`, for all tests of a file."""
    async with run_world(tmp_path_factory.mktemp("downloads")) as made:
        for name in ("one", "two"):
            await made.add_node(name)
        yield made


@contextlib.asynccontextmanager
async def run_world(
    parent: Path,
    *control_flags: str,
    hosts: Sequence[str] = (HOST, OTHER, INTERNAL, SIX),
    module: str = mirror.__name__,
) -> AsyncIterator[World]:
    """Run the mirror, or another module in its place, and the control node."""
    needs.sandboxes.check()
    needs.network_namespaces.check()
    directory = parent / "mirror"
    (directory / "files").mkdir(parents=True)
    (directory / "server.pem").write_bytes(issue(open_authority(directory, hosts), hosts))
    (directory / "ca.pem").write_bytes(read_certificate(directory))
    async with contextlib.AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("SSL_CERT_FILE", str(directory / "ca.pem"))
        internet = FakeInternet()
        stack.push_async_callback(internet.stop)
        await internet.start(directory, with_servers=False)
        arguments = ["-m", module, str(directory)]
        network = f"/run/netns/{internet.internet_netns}"
        with open(2, "wb", closefd=False) as log:  # noqa: ASYNC230
            server = forks.start("internet", arguments, environment(), log, network=network)
        stack.callback(server.wait)
        stack.callback(server.kill)
        cluster = stack.enter_context(Cluster(parent, 1, *control_flags, start=False))
        control = cluster.nodes[0]
        control.network = f"/run/netns/{internet.host_netns}"
        control.start()
        api = await internet.bridge(True, control.api)
        prism = await stack.enter_async_context(AsyncPrism(api, request_timeout=60))
        made = World(directory, internet, control, api, prism, stack)
        await until((directory / "requests").exists)
        await prism.sandboxes()  # it waits until the control node serves and leads
        yield made


STATUS = ("-o", "/dev/null", "-w", "%{http_code}")


def digest(path: str, size: int) -> str:
    return f"{hashlib.sha256(content(path, size)).hexdigest()}  -\n"
