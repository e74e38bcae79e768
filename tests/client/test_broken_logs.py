"""A broken stream of logs is resumed without a gap or a repetition."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.streams.logs import stream_logs
from prism_client.failures import node_unreachable

#: A node sends the output of one command after the other, so the times are not in order.
_PIECES = [
    pb.StreamLogsResponse(exec_id=exec_id, time={"seconds": seconds}, data=b"%d" % number)
    for number, (exec_id, seconds) in enumerate([("a", 1), ("a", 5), ("b", 2), ("b", 2), ("b", 3)])
]


async def _read(breaks: list[int], monkeypatch: pytest.MonkeyPatch) -> list[pb.StreamLogsResponse]:
    """Each call lasts an hour, and breaks after the next number of pieces in `breaks`."""
    clock = Mock(monotonic=Mock(return_value=0.0))
    for module in ("failures", "aio.streams.logs"):
        monkeypatch.setattr(f"prism_client.{module}.time", clock, raising=False)
    monkeypatch.setattr("asyncio.sleep", AsyncMock())

    async def stream(
        _: object, request: pb.StreamLogsRequest, **__: object
    ) -> AsyncIterator[pb.StreamLogsResponse]:
        pieces = [each for each in _PIECES if each.time.seconds >= request.since.seconds]
        for piece in pieces[: breaks[0] if breaks else None]:
            yield piece
        clock.monotonic.return_value += 3600
        if breaks:
            del breaks[0]
            raise node_unreachable("broken")

    connection = Mock(timeout_s=30, stream=stream)
    return [each async for each in stream_logs(connection, pb.StreamLogsRequest(follow=True))]


@pytest.mark.parametrize("count", range(6))
async def test_the_output_of_each_command_arrives_once(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await _read([count], monkeypatch) == _PIECES


async def test_each_outage_of_silent_logs_gets_its_own_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await _read([0, 0], monkeypatch) == _PIECES
