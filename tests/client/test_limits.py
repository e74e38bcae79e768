"""The limits of a client, with data that an honest node does not send at will."""

import asyncio
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import PrismError
from prism_client.aio.copying import Copier
from prism_client.aio.exec import AsyncExec
from prism_client.aio.operations.batches import create_sandboxes
from prism_client.spec_texts import misses_network
from prism_formats.archive.entry import END, Entry, Kind, encode
from prism_formats.archive.parts import Part


def test_directories_without_an_entry_count_for_a_download(tmp_path: Path) -> None:
    def download(*paths: bytes) -> None:
        data = b"".join(encode(Entry(it, Kind.DIRECTORY, 0o755, 0, 0, 0)) for it in paths)
        copier = Copier(Mock(timeout_s=60), Mock())
        with patch.object(copier, "_receive_parts", return_value=[Part(data + END)]):
            copier.download("sandbox", "a", str(tmp_path), limit=4 * 4096)

    download(b"a", b"a/b", b"a/b/c", b"a/d")
    with pytest.raises(PrismError, match="larger than"):
        download(b"a", b"a/e/f/g/h")
    assert not (tmp_path / "a/e").exists()


async def test_two_readers_of_lines_miss_no_line_break() -> None:
    parts = [b"the first", b" line", b"\na\n", b"b\n"]

    async def receive() -> object:
        await asyncio.sleep(0)
        return Mock(data=parts.pop(0)) if parts else pb.ExecExit()

    process = AsyncExec(Mock(), "sandbox", Mock(receive=receive))
    lines = await asyncio.gather(anext(process.lines()), anext(process.lines()))
    assert lines == ["the first line", "a"]


def test_a_gang_is_never_split_into_several_calls() -> None:
    requests = [pb.CreateSandboxRequest(name="a" * 3000)] * 1000
    with pytest.raises(PrismError, match="gang"):
        create_sandboxes(Mock(), requests, all_or_nothing=True)


def test_a_long_command_is_searched_for_downloads_in_linear_time() -> None:
    assert not misses_network("go curl " * 30_000)
    assert misses_network("cd /a && pip -q install a")
    assert misses_network("git clone a")
    assert not misses_network("curl http://localhost")
