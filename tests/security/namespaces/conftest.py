"""The agents to attack. The tests of each file share them.

`both_users` runs a test with two agents: one of the tests' own user (usually root), and one of an
unprivileged user.
"""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests import needs
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.shared_fixtures import control_plane, delete_sandboxes, sandbox
from tests.rigs.agent.unprivileged import home, processes, rootless_agent, second_user
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.waiting import until

__all__ = ["agent", "control_plane", "delete_sandboxes", "sandbox"]


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["own_user"])
async def agent(
    request: pytest.FixtureRequest,
    control_plane: FakeControlPlane,
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[AgentProcess]:
    """An agent with the runtime `namespaces`. It deletes its sandboxes when it ends."""
    needs.sandboxes.check()
    data_dir = tmp_path_factory.mktemp("agent") / "data"
    if request.param == "rootless":
        second_user.check()
        with home() as directory:
            process = rootless_agent(directory, control_plane.address, "--on-exit=delete")
            async with running(process):
                yield process
        await until(lambda: not processes())
        return
    process = AgentProcess(
        data_dir, control_plane.address, "--runtime=namespaces", "--on-exit=delete"
    )
    async with running(process):
        yield process
