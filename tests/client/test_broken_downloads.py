"""A broken download gives the bytes of one complete call, or an error."""

import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest import mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.streams.downloads import _find_crc32, download
from prism_client.errors import UnreachableError
from prism_contract.errors import NotFoundError, SandboxSavedError
from prism_contract.rpc.status import RemoteError, to_status

_ERRORS = {"moves": SandboxSavedError("moves"), "missing": NotFoundError("missing")}


async def _respond(script: str) -> AsyncIterator[Any]:
    for word in script.split():
        if word == "outage":
            raise UnreachableError("no control node")
        if word in _ERRORS:
            raise RemoteError(to_status(_ERRORS[word]))
        yield pb.ReadFileResponse(data=word.encode())


@pytest.fixture(autouse=True, params=["as installed", "without isal"])
def _crc32(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if request.param == "without isal":
        monkeypatch.setitem(sys.modules, "isal", None)
    _find_crc32.cache_clear()
    yield
    _find_crc32.cache_clear()


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        (["ab moves", "a bc d"], "ab c d"),
        (["ab moves", "ab"], "ab"),
        (["ab moves", "a moves", "abc moves", "abcd"], "ab c d"),
        (["ab moves", "axc"], "ab moves"),
        (["ab moves", "a"], "ab moves"),
        (["ab moves", "missing"], "ab moves"),
        (["ab missing"], "ab missing"),
        (["moves"], "moves"),
        (["a moves", "outage", "ab"], "a b"),
    ],
)
async def test_a_repeat_goes_on_only_after_the_same_bytes(calls: list[str], expected: str) -> None:
    connection = mock.Mock(sandbox_timeout_s=60)
    connection.stream.side_effect = map(_respond, calls)
    seen = []
    try:
        async for part in download(connection, mock.Mock(), pb.ReadFileRequest()):
            seen.append(part.data.decode())
    except RemoteError as error:
        seen.append(error.message)
    assert seen == expected.split()
    assert connection.stream.call_count == len(calls)
