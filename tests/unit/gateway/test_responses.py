"""The status of errors, and work that ends together with other work."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from prism_client.errors import ClientError
from prism_gateway.responses import http_status, read_upload, run_until_first_ends


def test_a_sandbox_that_no_node_can_run_is_no_error_of_the_gateway() -> None:
    assert http_status(ClientError("it does not start", reason="NO_SUITABLE_NODE")) == 409


async def test_the_first_in_the_list_counts_if_several_end_together() -> None:
    async def end(event: asyncio.Event, error: Exception | None) -> None:
        await event.wait()
        if error:
            raise error

    for _ in range(30):
        event = asyncio.Event()
        asyncio.get_running_loop().call_soon(event.set)
        await run_until_first_ends(end(event, None), end(event, ValueError()))
        with pytest.raises(ValueError, match="main"):
            await run_until_first_ends(end(event, ValueError("main")), end(event, None))


async def test_only_large_chunks_of_an_upload_are_joined() -> None:
    sizes = [1, 2, *[300_000] * 4, 3, 100_000]
    chunks = [bytes([number]) * size for number, size in enumerate(sizes)]
    messages = [{"type": "http.request", "body": chunk, "more_body": True} for chunk in chunks]
    receive = AsyncMock(side_effect=[*messages, {"type": "http.request"}])
    joined = [chunk async for chunk in read_upload(receive)]
    assert list(map(len, joined)) == [1, 2, 900_000, 300_003, 100_000]
    assert b"".join(joined) == b"".join(chunks)
