"""ImageService of an agent: how it streams the progress of a pull."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

from prism.image.v1 import image_pb2 as pb

from prism_agent.api.images import ImageService
from prism_agent.data.content.progress import PullProgress


async def test_pull_can_end_while_its_progress_is_being_sent() -> None:
    """A call allows one write at a time, also if the task of the first one was cancelled."""
    is_sending = asyncio.Event()
    has_ended = asyncio.Event()
    written = []

    async def pull(_: str, on_progress: Any, **__: object) -> Mock:
        on_progress(PullProgress(1, 2))
        await is_sending.wait()
        on_progress(PullProgress(2, 2))
        has_ended.set()
        return Mock(digest="")

    async def write(response: pb.PullImageResponse) -> None:
        is_sending.set()
        await has_ended.wait()
        for _ in range(10):  # the client reads slowly
            await asyncio.sleep(0)
        written.append(response.done_bytes)

    service = ImageService(Mock(pull=pull, complete=AsyncMock()), ("n1", "name"), Mock())
    await service.PullImage(pb.PullImageRequest(image="snapshot://a"), Mock(write=write))
    assert written == [1, 2]
