"""Calls that a control node passes on to the agent of a sandbox."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_common.errors import PermissionDeniedError
from prism_control.api.context import ApiContext
from prism_control.api.sandboxes import data_path
from prism_control.api.sandboxes.data_path import DataPath
from prism_control.state.model import SandboxState
from prism_daemon import caller
from tests.unit.control.state.builders import Driver


class FakeContext:
    """The client's call. `leave_encoded` is the only thing that it remembers."""

    is_encoded = False

    def leave_encoded(self) -> None:
        self.is_encoded = True

    def time_remaining(self) -> float:
        return 5.0


def path_to(driver: Driver) -> DataPath:
    api = SimpleNamespace(machine=lambda: driver.machine, channel_to=lambda node: node)
    return DataPath(cast("ApiContext", api))


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.create_in_state(SandboxState.READY, "s1", name="web")
    return driver


def test_control_nodes_serve_each_method_for_sandboxes_that_agents_have() -> None:
    services = agent_pb2.DESCRIPTOR.services_by_name["AgentService"].methods_by_name
    missing = [name for name in services if name not in vars(DataPath)]
    assert not missing


async def test_only_the_first_message_is_decoded(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = FakeContext()
    sent: list[Any] = []

    async def requests() -> AsyncIterator[Any]:
        yield pb.WriteFileRequest(sandbox="s1", path="/a")
        assert context.is_encoded
        yield b"not a message"

    def open_call(_channel: Any, method: str, messages: AsyncIterator[Any], _: Any) -> Any:
        assert method == "/prism.agent.v1.AgentService/WriteFile"
        return messages

    async def relay(messages: AsyncIterator[Any], _: str) -> AsyncIterator[bytes]:
        sent.extend([each async for each in messages])
        yield b"answer"

    monkeypatch.setattr(data_path, "open_call", open_call)
    monkeypatch.setattr(data_path, "pass_on", relay)
    assert await path_to(driver).WriteFile(requests(), context) == b"answer"
    assert sent == [pb.WriteFileRequest(sandbox="s1", path="/a"), b"not a message"]


async def test_ticket_for_a_port_opens_nothing_else(driver: Driver) -> None:
    before = caller.identity.set(caller.Caller("web", only_port=("s1", 80)))
    try:
        for sandbox in ("s1", "missing"):  # it does not even tell which sandboxes exist
            with pytest.raises(PermissionDeniedError):
                await path_to(driver).StatFile(pb.StatFileRequest(sandbox=sandbox), FakeContext())
    finally:
        caller.identity.reset(before)
