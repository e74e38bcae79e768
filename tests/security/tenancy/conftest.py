"""A cluster with TLS and a gateway. Red, who attacks blue, has the certificate of a guest."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from prism_contract.rpc.trust import Authorities
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS
from tests.rigs.gateway import run_gateway
from tests.security.tenancy import teams
from tests.security.tenancy.arena import Arena


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def arena(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Arena]:
    needs.sandboxes.check()
    directory = tmp_path_factory.mktemp("cluster")
    async with Cluster(
        directory, 1, OWN_TLS, agents=["test-node"], agent_flags=["--on-exit=delete"]
    ) as cluster:
        node = cluster.control
        operator = teams.operator(node)
        # The gateway may do everything itself.
        with run_gateway(node.api, token=operator.secret) as gateway:
            blue = teams.add_project(operator, "blue")
            yield Arena(
                node=node,
                agent=cluster.agents["test-node"],
                gateway=gateway,
                operator=operator,
                blue=blue,
                names=teams.furnish(blue, tmp_path_factory.mktemp("blue")),
                guest=Authorities.read(str(node.authorities)).channel_credentials(),
            )
