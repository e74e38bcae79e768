"""Calls whose requests are sent one by one."""

import io
import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.image.v1 import image_pb2

from prism_client import UnreachableError
from prism_client.aio.connection import Connection
from prism_client.aio.operations.data_sets import import_data_set
from prism_client.aio.operations.images import import_image
from prism_client.config import ClientConfig
from prism_contract import errors
from prism_contract.rpc.status import RemoteError
from tests.rigs.fakes.prism import BROKEN, FakePrism


async def test_the_servers_error_is_raised_although_requests_are_under_way(
    fake: FakePrism, config: ClientConfig
) -> None:
    attempts = 30  # grpc.aio alone replaces the error in about a third of them
    fake.fail("ImportImage", *[errors.InvalidArgumentError("not an archive")] * attempts)
    connection = Connection(config)
    for _ in range(attempts):
        with pytest.raises(RemoteError, match="not an archive") as caught:
            await import_image(connection, io.BytesIO(bytes(8 << 20)))
        assert caught.value.__suppress_context__  # a traceback without the error of gRPC
    await connection.close()


async def test_an_import_from_a_pipe_is_not_repeated(fake: FakePrism, config: ClientConfig) -> None:
    fake.fail("ImportImage", errors.NoLeaderError("an election"))
    connection = Connection(config)
    (reader, writer) = os.pipe()
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe, pytest.raises(RemoteError, match="an election"):
        await import_image(connection, pipe)
    await connection.close()


async def test_each_outage_of_a_long_import_has_its_own_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 0

    class Archive(io.BytesIO):
        def read(self, _size: int | None = -1) -> bytes:
            nonlocal now_s
            now_s += 3600
            return super().read(1)

    # Each attempt begins with a header, and sends one byte more than the previous attempt.
    writes = [True, BROKEN, True, True, BROKEN, True, True, True]
    call = Mock(write=AsyncMock(side_effect=writes), finish=AsyncMock())
    monkeypatch.setattr("prism_client.aio.operations.images.RequestStream", Mock(return_value=call))
    monkeypatch.setattr("prism_client.aio.connection.retry_delay_s", lambda *_: 0.001)
    monkeypatch.setattr("prism_client.failures.time", Mock(monotonic=lambda: now_s))
    await import_image(Mock(timeout_s=30, connect=AsyncMock(return_value=Mock())), Archive(b"ab"))
    call.finish.assert_awaited_once()


@pytest.mark.parametrize("kind", ["images", "data_sets"])
async def test_only_an_import_that_has_begun_waits_for_a_control_node_to_restart(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = image_pb2.ImportImageResponse(images=[{}])
    call = Mock(write=AsyncMock(), finish=AsyncMock(side_effect=[BROKEN, done]))
    module = f"prism_client.aio.operations.{kind}"
    monkeypatch.setattr(f"{module}.RequestStream", Mock(return_value=call))
    monkeypatch.setattr("prism_client.aio.connection.retry_delay_s", lambda *_: 0)
    down = UnreachableError("no answer")
    connection = Mock(timeout_s=30, connect=AsyncMock(return_value=Mock()), call=AsyncMock())
    answer = Mock() if kind == "images" else image_pb2.PrepareImportResponse()
    first_contact = connection.connect if kind == "images" else connection.call
    first_contact.side_effect = [down, answer, down, answer]
    (tmp_path / "file").write_text("data")

    async def send() -> object:
        if kind == "images":
            return await import_image(connection, io.BytesIO(b"data"))
        return await import_data_set(connection, str(tmp_path), "data:1")

    with pytest.raises(UnreachableError):
        await send()
    await send()
    assert call.finish.await_count == 2
