"""What clients send has limits, also if many do it at the same time."""

import json
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB
from prism_gateway.e2b.envd import bodies, connect, watchers
from prism_gateway.json_limits import check_json
from prism_gateway.responses import BodyMemory, RefusedError, read_body


@pytest.mark.parametrize(
    "value",
    ["1,[{" * MIB, '\\",' * MIB, {"a": "\\", "b": ['\\"', ",,,,"] * 20_000}],
    ids=["brackets", "quotes", "many texts"],
)
def test_long_texts_are_no_large_json(value: Any) -> None:
    check_json(json.dumps({"a": value}).encode())


@pytest.mark.parametrize("part", ["[],", "{},", "1,", '"",', '"\\"",', "[", '{"":'])
def test_json_has_a_limit_for_its_values(part: str) -> None:
    text = '{"a":[' + part * 200_001
    with pytest.raises(InvalidArgumentError, match="more than 100000 values"):
        check_json(text)


async def test_open_stream_needs_no_memory_for_its_first_message() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        data = connect.frame({"a": "x" * MIB})
        yield data[:-1]
        yield data[-1:]

    messages = connect.read_messages(chunks())
    assert len((await anext(messages))["a"]) == MIB
    with BodyMemory() as other:
        other.resize(128 * MIB)  # all that there is


def test_events_of_watches_share_a_limit() -> None:
    sizes: Counter[str] = Counter()
    first, second, other = (watchers.Events(name, sizes) for name in ("a", "a", "b"))
    for events in (first, second) * 40:
        events.add({"entry": "x" * MIB})
    assert len(first) + len(second) <= 32
    other.add({"name": "1"})
    assert other.take() == [{"name": "1"}]


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (b"A: b\r\n\r\n\r\n--x\r\n", "too many parts"),
        (b"A: b\r\n\r\n" + b"y" * 1000, "large fields"),
        (b"A: " + b"b" * 1000, "malformed"),
    ],
)
async def test_multipart_bodies_have_limits(part: bytes, message: str) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"--x\r\n"
        for _ in range(100):
            yield part * 100

    with pytest.raises(InvalidArgumentError, match=message):
        await anext(bodies.read_files(b"x", chunks()))


async def test_large_bodies_share_a_limit_and_small_ones_still_pass() -> None:
    def body(size: int) -> AsyncMock:
        return AsyncMock(return_value={"type": "http.request", "body": bytes(size)})

    with BodyMemory() as others:
        others.resize(128 * MIB)
        with pytest.raises(RefusedError, match="too many large requests"):
            await read_body(body(MIB), MIB)
        assert len(await read_body(body(1000), MIB)) == 1000
    assert len(await read_body(body(MIB), MIB)) == MIB


async def test_the_name_of_an_uploaded_file_does_not_matter_if_the_url_has_a_path() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b'--x\r\nContent-Disposition: form-data; filename="caf\xe9"\r\n\r\n\r\n--x--\r\n'

    path, _ = await anext(bodies.read_files(b"x", chunks(), "/a"))
    assert path == "/a"
    with pytest.raises(InvalidArgumentError, match="not UTF-8"):
        await anext(bodies.read_files(b"x", chunks()))
