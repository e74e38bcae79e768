"""Devices of the machine in sandboxes."""

import pytest

from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.devices import KIND, start, write_description
from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = [
    SHARED_LOOP,
    needs.capabilities(Capability.DEVICES),
    needs.root,
]


@pytest.fixture(scope="module")
def agent_flags(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ...]:
    return (write_description(tmp_path_factory.mktemp("devices")),)


async def test_a_sandbox_gets_all_that_its_device_needs(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    assert dict(control_plane.registrations[-1].capacity.devices) == {KIND: 2}
    await start(control_plane, "a")
    assert await agent.sh("a", "ls /dev/test; stat -c '%a %u %g' /dev/test/*") == (
        "full0\n660 0 4321"
    )
    assert "I/O error" in await agent.sh("a", "echo 1 > /dev/test/full0")
    assert "I/O error" in await agent.sh("a", "echo 1 > /dev/test/full0", user="1000:4321")
    assert "Permission denied" in await agent.sh("a", "echo 1 > /dev/test/full0", user="1000:1000")
    assert await agent.sh("a", "cat /opt/test/data/file; echo; echo $TEST_DEVICES") == (
        "of the host\nvoid"
    )
    assert "Read-only" in await agent.sh("a", "echo 1 > /opt/test/data/file")
    assert await agent.sh("a", "readlink /opt/a/b") == "data"
    assert "/opt/test/libz" in await agent.sh("a", "ldconfig -p")
    await control_plane.create("plain")
    assert "No such file" in await agent.sh("plain", "ls /dev/test")
