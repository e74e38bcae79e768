"""The messages of the Connect protocol, and the metadata of uploads."""

import json
from collections.abc import AsyncIterator

import pytest

from prism_contract.errors import DiskFullError, InvalidArgumentError, NotFoundError
from prism_gateway.e2b.envd import connect
from prism_gateway.e2b.envd.file_contents import parse_metadata
from prism_gateway.hosts import Headers
from prism_gateway.responses import http_status


@pytest.mark.parametrize(
    "data",
    [
        connect.frame({"a": 1})[:-1],
        b"\x01\x00\x00\x00\x02{}",  # compressed
        b"\x00\xff\xff\xff\xff",  # 4 GiB
        b"\x00\x00\x00\x00\x02[]",
    ],
)
async def test_a_malformed_stream_is_refused(data: bytes) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield data

    with pytest.raises(InvalidArgumentError):
        await anext(connect.read_messages(chunks()))


async def test_an_error_ends_a_stream() -> None:
    async def fail() -> AsyncIterator[dict[str, int]]:
        yield {"a": 1}
        raise NotFoundError("no such thing")

    first, end = [each async for each in connect.frame_all(fail())]
    assert first == connect.frame({"a": 1})
    assert end[0] == 2
    error = {"code": "not_found", "message": "no such thing"}
    assert json.loads(end[5:]) == {"error": error}


def test_a_full_sandbox_is_no_rate_limit() -> None:
    full = DiskFullError("no space is left in the sandbox", metadata={"origin": "sandbox"})
    assert http_status(full) == 507
    assert connect.error_code(full) == "failed_precondition"
    assert http_status(DiskFullError("the node's disk is full")) == 429


def test_binary_data_may_have_either_alphabet() -> None:
    data = bytes(range(250, 256))
    for text in ("-vv8_f7_", "+vv8/f7/"):
        assert connect.get_bytes({"data": text}, "data") == data
    with pytest.raises(InvalidArgumentError):
        connect.get_bytes({"data": "a b"}, "data")


@pytest.mark.parametrize(("name", "value"), [(b"", b"x"), (b"a", b"b\nc"), (b"a", "ü".encode())])
def test_metadata_that_are_no_printable_ascii_are_refused(name: bytes, value: bytes) -> None:
    with pytest.raises(InvalidArgumentError, match="printable"):
        parse_metadata(Headers([(b"x-metadata-" + name, value)]))
