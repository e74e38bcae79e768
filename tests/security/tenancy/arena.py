"""The cluster in which red attacks blue."""

from __future__ import annotations

from dataclasses import dataclass

import grpc
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_daemon_base.caller import Role
from tests.rigs.agent.process import AgentProcess
from tests.rigs.control_node import ControlNode
from tests.rigs.gateway import GatewayClient
from tests.rigs.tokens import create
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

    node: ControlNode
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
