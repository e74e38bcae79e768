"""What the commands that the gateway starts for E2B's clients tell the cluster."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands
from prism_client.config import ClientConfig
from prism_contract.causes import KNOWN_RECOVERIES
from prism_contract.rpc.channels import extra_metadata
from prism_gateway.cluster import for_client
from prism_gateway.e2b.envd import owners, processes
from prism_gateway.e2b.envd.call import SandboxCall


class StartedError(Exception):
    """Ends a command at its start. Its arguments are the request and the metadata of the call."""


@pytest.fixture
def call(monkeypatch: pytest.MonkeyPatch) -> SandboxCall:
    """Return a call whose connection has told another client of the sandbox's first recovery."""

    def stream(_connection: Connection, _id: str, request: pb.ExecStart, **_: object) -> Mock:
        async def start() -> None:
            raise StartedError(request, dict(extra_metadata.get()))

        return Mock(open=start)

    monkeypatch.setattr(commands, "ExecStream", stream)
    connection = Connection(ClientConfig())
    connection.recoveries["sb-1"] = 1
    return SandboxCall(for_client(connection, pb.Sandbox(id="sb-1", recoveries=1)), "user")


async def start_own(call: SandboxCall) -> None:
    await anext(processes.start(call, {"process": {"cmd": "true"}}))


async def start_helper(call: SandboxCall) -> None:
    await owners.chown_to_user(call, "/a")


@pytest.mark.parametrize("known", [None, "0"])
@pytest.mark.parametrize("start", [start_own, start_helper])
async def test_only_the_client_says_which_recoveries_it_knows(
    call: SandboxCall, start: Callable[[SandboxCall], Awaitable[None]], known: str | None
) -> None:
    token = extra_metadata.set(() if known is None else ((KNOWN_RECOVERIES, known),))
    with pytest.raises(StartedError) as started:
        await start(call)
    extra_metadata.reset(token)
    assert started.value.args[1].get(KNOWN_RECOVERIES) == known


async def test_a_command_does_not_wait_for_a_sandbox_without_a_node(call: SandboxCall) -> None:
    with pytest.raises(StartedError) as started:
        await start_own(call)
    assert not started.value.args[0].wait_ready


async def test_a_timeout_of_zero_means_no_limit(call: SandboxCall) -> None:
    with pytest.raises(StartedError) as started:
        await start_own(replace(call, timeout_s=0.0))
    assert not started.value.args[0].HasField("timeout")
