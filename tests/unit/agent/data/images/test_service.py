"""ImageService of an agent: the progress of a pull, imports and commits."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.image.v1 import image_pb2 as pb

from prism_agent.api.images import ImageService
from prism_agent.data.content.progress import PullProgress
from prism_agent.data.images.errors import ImageDiskFullError
from prism_agent.data.images.image import ImageConfig
from prism_agent.data.images.manifests import parse_config
from prism_contract.errors import InvalidArgumentError, NotFoundError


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


async def test_an_import_reports_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing the file fails too, because its buffer still has data."""

    async def requests() -> AsyncIterator[pb.ImportImageRequest]:
        yield pb.ImportImageRequest(data=b"archive")

    def open_full(**_: object) -> Any:
        return Path("/dev/full").open("wb")

    monkeypatch.setattr("tempfile.NamedTemporaryFile", open_full)
    with pytest.raises(ImageDiskFullError):
        await ImageService(MagicMock(), ("n1", "name"), Mock()).ImportImage(requests(), Mock())


async def test_the_configuration_of_an_image_may_have_invalid_utf8() -> None:
    data = b'{"author": "\xe9", "rootfs": {"diff_ids": ["sha256:%s"]}}' % (b"0" * 64)
    image = Mock(digest=parse_config("app", data).digest, config=ImageConfig())
    stored = Mock(image=image, content_digest="", references=[], size_bytes=0)
    stored.configure_mock(created_s=0, last_used_s=0, in_use=False)
    store = Mock(get=lambda _: stored, read_config=lambda _: data)
    found = await ImageService(store, ("n1", "name"), Mock()).GetImage(pb.GetImageRequest(), Mock())
    assert '"author": "\ufffd"' in found.config_json


async def test_a_commit_normalizes_and_limits_its_excluded_paths() -> None:
    commit = AsyncMock(side_effect=NotFoundError("no sandbox"))
    service = ImageService(Mock(), ("n1", "name"), Mock(commit=commit))
    request = pb.CommitSandboxRequest(exclude=["/a//b", "/a/./b/", "/c/../a/b"])
    with pytest.raises(NotFoundError):
        await service.CommitSandbox(request, Mock())
    assert ["/a/b"] * 3 in commit.call_args.args
    with pytest.raises(InvalidArgumentError, match="exclude: there are 1001"):
        await service.CommitSandbox(pb.CommitSandboxRequest(exclude=["/a"] * 1001), Mock())


@pytest.mark.parametrize("path", ["secret.env", "", "/", "//", "/a/.."])
async def test_a_commit_refuses_an_excluded_path_that_is_relative_or_the_root(path: str) -> None:
    service = ImageService(Mock(), ("n1", "name"), Mock())
    with pytest.raises(InvalidArgumentError, match="use an absolute path"):
        await service.CommitSandbox(pb.CommitSandboxRequest(exclude=[path]), Mock())


async def test_a_commit_that_is_too_large_names_its_largest_field() -> None:
    service = ImageService(Mock(), ("n1", "name"), Mock())
    with pytest.raises(InvalidArgumentError, match="settings_json: the request has 600 KiB"):
        await service.CommitSandbox(pb.CommitSandboxRequest(settings_json="a" * 614_400), Mock())


async def test_an_import_removes_its_archive_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    async def requests() -> AsyncIterator[pb.ImportImageRequest]:
        yield pb.ImportImageRequest()

    threads = []
    file = MagicMock()
    file.__enter__.return_value.close = lambda: threads.append(threading.current_thread())
    monkeypatch.setattr("tempfile.NamedTemporaryFile", Mock(return_value=file))
    with pytest.raises(InvalidArgumentError, match="empty"):
        await ImageService(MagicMock(), ("n1", "name"), Mock()).ImportImage(requests(), Mock())
    assert threads[0] is not threading.current_thread()
