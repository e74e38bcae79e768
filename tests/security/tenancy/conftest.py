"""A cluster with TLS and a gateway. Red, who attacks blue, has the certificate of a guest."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import grpc
import pytest
import pytest_asyncio
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.rpc.trust import Authorities
from prism_daemon_base.caller import Role
from tests import needs
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess
from tests.integration.control.tokens import bearer, create
from tests.integration.gateway.client import GatewayClient
from tests.ports import free_port
from tests.security.tenancy import teams
from tests.security.tenancy.teams import Names, Team


@dataclass(frozen=True)
class Arena:
    """The cluster with blue, and without red.

    Attributes:
        node: The control node.
        agent: The agent.
        gateway: A client of the gateway.
        operator: The operator of the cluster.
        blue: The team that is attacked.
        names: All names and ids of blue.
        guest: The certificate that red has.
    """

    node: harness.ControlNode
    agent: AgentProcess
    gateway: GatewayClient
    operator: Team
    blue: Team
    names: Names
    guest: grpc.ChannelCredentials

    def add_red(self, name: str, role: Role) -> Red:
        """Create another project for an attack, with one sandbox and a token."""
        admin = teams.add_project(self.operator, name)
        secret = create(self.node, f"{name}-token", role, self.operator.secret, name)
        return Red(secret, admin.call("CreateSandbox", wait_until=pb.WAIT_UNTIL_READY).id)


@dataclass(frozen=True, slots=True)
class Red:
    """The attacker: a token, and the id of a sandbox that it may use."""

    secret: str
    sandbox: str


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def arena(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Arena]:
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("cluster")
    with harness.cluster(directory, 1, harness.OWN_TLS) as cluster:
        (node,) = cluster.nodes
        operator = teams.operator(node)
        agent = AgentProcess(
            directory / "agent",
            node.api,
            "--runtime=namespaces",
            "--on-exit=delete",
            *node.agent_flags,
        )
        with _gateway(node, operator) as gateway:
            async with running(agent):
                node.wait_for_nodes(1, bearer(operator.secret))
                blue = teams.add_project(operator, "blue")
                names = teams.furnish(blue, tmp_path_factory.mktemp("blue"))
                harness.wait_for("the gateway", gateway.is_ready)
                credentials = Authorities.read(str(node.authorities)).channel_credentials()
                yield Arena(
                    node=node,
                    agent=agent,
                    gateway=gateway,
                    operator=operator,
                    blue=blue,
                    names=names,
                    guest=credentials,
                )


@contextmanager
def _gateway(node: harness.ControlNode, operator: Team) -> Iterator[GatewayClient]:
    """Start a gateway that may do everything itself, and stop it after the block."""
    address = f"127.0.0.1:{free_port()}"
    flags = (f"--listen={address}", f"--api={node.api}", "--log-level=warning")
    process = subprocess.Popen(
        [sys.executable, "-m", "prism_gateway.main", *flags],
        env=harness.environment() | {"PRISM_TOKEN": operator.secret},
    )
    try:
        yield GatewayClient(address)
    finally:
        process.terminate()
        status = process.wait(20)
    assert status == 0
