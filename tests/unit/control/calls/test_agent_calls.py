"""A control node passes the messages of a client on to an agent."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from prism_control.calls.agent_calls import open_call


@pytest.mark.parametrize("has_ended", [False, True])
async def test_messages_of_a_client_that_has_gone_do_not_look_complete(has_ended: bool) -> None:
    """If the iterator just ends, gRPC tells an agent whose call still runs that it has all."""

    async def cut_off() -> AsyncIterator[bytes]:
        yield b"the first half"
        raise asyncio.CancelledError

    channel: Any = Mock()
    start = channel.stream_unary.return_value
    start.return_value.done.return_value = has_ended
    open_call(channel, "/prism.agent.v1.AgentService/WriteFile", cut_off(), Mock())
    (sent,) = start.call_args.args
    assert await anext(sent) == b"the first half"
    with pytest.raises(StopAsyncIteration if has_ended else asyncio.CancelledError):
        await anext(sent)
