"""The input of a WebSocket, for commands that read slowly or not at all."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from prism_contract.limits import MIB
from prism_gateway.rest import socket_input
from prism_gateway.rest.routes import read_routes
from prism_gateway.rest.socket_input import SocketInput
from prism_gateway.rest.sockets import SocketCall
from tests.rigs.waiting import until

DISCONNECT = {"type": "websocket.disconnect"}


def text(content: str) -> dict[str, Any]:
    return {"type": "websocket.receive", "text": content}


async def hang(*_: object) -> None:
    await asyncio.Event().wait()


async def test_a_call_ends_when_its_client_leaves_although_input_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket_input, "_STALL_TIMEOUT_S", 0.0)
    call = AsyncMock(route=next(it for it in read_routes() if it.rpc.name == "Exec"))
    call.open.return_value = stream = Mock(read=hang, write=hang)
    receive = AsyncMock(side_effect=[{}, *[text("{}")] * 4, DISCONNECT])
    await asyncio.wait_for(SocketCall(call, [], is_binary=False).serve(receive, AsyncMock()), 20)
    stream.cancel.assert_called_once()


async def test_a_command_that_reads_gets_all_input_of_a_client_that_has_left() -> None:
    messages = [text(str(number)) for number in range(5)]
    written = []

    async def write(message: Any) -> None:
        await asyncio.sleep(0)
        written.append(message)

    await SocketInput(AsyncMock(side_effect=[*messages, DISCONNECT])).forward(write)
    assert written == messages


async def test_all_websockets_share_one_limit_for_reading_ahead() -> None:
    async def count_reads(sockets: int) -> list[int]:
        receives = [AsyncMock(return_value=text("x" * MIB)) for _ in range(sockets)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(SocketInput(each).forward(hang)) for each in receives]
            await until(lambda: all(each.called for each in receives))
            for task in tasks:
                task.cancel()
        return [each.call_count for each in receives]

    assert await count_reads(2) == [64, 1]
    assert await count_reads(1) == [64]  # the memory was released
