"""The end of a watch, and of a wait for a state."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.watching import READY, wait_until, watch
from prism_client.errors import ClientError
from prism_client.failures import Deadline
from prism_contract.errors import DeadlineError, NoLeaderError
from prism_contract.rpc.status import RemoteError, to_status


async def test_a_watch_that_begins_at_its_deadline_is_late_and_not_without_a_leader() -> None:
    async def stream(*_: object) -> AsyncIterator[object]:
        raise RemoteError(to_status(NoLeaderError("no leader confirmed the read in time")))
        yield

    connection = Mock(stream=stream, timeout_s=0.1)
    with pytest.raises(RemoteError) as raised:
        await anext(watch(connection, sandbox_pb2.WatchSandboxesRequest(), Deadline(0.001)))
    assert raised.value.status_code is grpc.StatusCode.DEADLINE_EXCEEDED


def connection_with(changes: list[sandbox_pb2.Sandbox], latest: sandbox_pb2.Sandbox) -> Mock:
    """Return a connection whose watch yields the changes, and then reaches its deadline."""

    async def stream(*_: object) -> AsyncIterator[object]:
        yield sandbox_pb2.WatchSandboxesResponse(sandboxes=changes)
        raise RemoteError(to_status(DeadlineError("the time is up")))

    connection = Mock(stream=stream, timeout_s=0.01, call=AsyncMock(return_value=latest))
    connection.to.return_value = connection
    return connection


async def test_a_wait_succeeds_if_the_sandbox_is_in_the_state_at_the_deadline() -> None:
    starting = sandbox_pb2.Sandbox(state=sandbox_pb2.SANDBOX_STATE_STARTING, region="west")
    ready = await wait_until(connection_with([], sandbox_pb2.Sandbox(state=READY)), starting, READY)
    assert ready.state == READY
    assert ready.region == "west"


async def test_a_wait_ends_at_once_if_a_start_falls_back_to_stopped() -> None:
    starting = sandbox_pb2.Sandbox(state=sandbox_pb2.SANDBOX_STATE_STARTING)
    stopped = sandbox_pb2.Sandbox(state=sandbox_pb2.SANDBOX_STATE_STOPPED, message="no disk")
    connection = connection_with([starting, stopped], stopped)
    with pytest.raises(ClientError, match="is STOPPED: no disk"):
        await wait_until(connection, stopped, READY, (stopped.state,))
