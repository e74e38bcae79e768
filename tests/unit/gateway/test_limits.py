"""What clients send has limits, also if many do it at the same time."""

import asyncio
import gzip
import json
import re
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError, UnauthenticatedError
from prism_contract.limits import MIB
from prism_gateway.e2b.api.network import make_network
from prism_gateway.e2b.envd import bodies, connect, watchers
from prism_gateway.e2b.fields import parse_object, read_fields
from prism_gateway.hosts import Headers
from prism_gateway.json_limits import check_json, parse_json
from prism_gateway.mcp import McpService
from prism_gateway.ports.headers import to_client
from prism_gateway.responses import BodyMemory, RefusedError, read_body
from prism_gateway.rest.access import read_query
from prism_gateway.rest.logins import Logins
from prism_gateway.rest.routes import read_routes
from prism_gateway.rest.sockets import SocketCall
from tests.rigs.programs import ROOT


@pytest.mark.parametrize(
    "value",
    ["1,[{" * MIB, '\\",' * MIB, {"a": "\\", "b": ['\\"', ",,,,"] * 20_000}],
    ids=["brackets", "quotes", "many texts"],
)
def test_long_texts_are_no_large_json(value: Any) -> None:
    assert parse_json(json.dumps({"a": value}).encode()) == {"a": value}


@pytest.mark.parametrize("part", ["[],", "{},", "1,", '"",', '"\\"",', "[", '{"":'])
def test_json_has_a_limit_for_its_values(part: str) -> None:
    text = '{"a":[' + part * 200_001
    with pytest.raises(InvalidArgumentError, match="more than 100000 values"):
        parse_json(text.encode())


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-8-sig"])
async def test_json_must_be_in_utf_8(encoding: str) -> None:
    data = '{"\u0122": []}'.encode(encoding)
    with pytest.raises(InvalidArgumentError, match="UTF-8"):
        parse_object(data)
    with pytest.raises(InvalidArgumentError, match="UTF-8"):
        await check_json(data)


@pytest.mark.parametrize("length", range(65_530, 65_536))
def test_an_escape_between_two_pieces_hides_no_values(length: int) -> None:
    for escape in (b'\\"', b"\\\\"):
        with pytest.raises(InvalidArgumentError, match="values"):
            parse_json(b'["' + b"a" * length + escape + b'"' + b",0" * 100_001 + b"]")


def test_json_has_a_limit_for_its_digits() -> None:
    with pytest.raises(InvalidArgumentError, match="digits"):
        parse_json(b"[" + (b"9" * 4000 + b",") * 300 + b"0]")


def test_no_other_module_parses_the_json_of_tenants() -> None:
    folder = ROOT / "prism_gateway"
    parser = re.compile(r"json\.(loads?|decode)\b|json_format\.Parse\(|\.json\(\)")
    files = (it for it in folder.rglob("*.py") if not {"programs", "console"} & {*it.parts})
    assert {str(it.relative_to(folder)) for it in files if parser.search(it.read_text())} == {
        "sandbox_fusion/service.py",  # after `check_json`
        "rest/openapi.py",  # the gateway's own JSON
        "e2b/envd/watchers.py",  # the same
        "e2b/templates/worker.py",  # another process
        "e2b/templates/workers.py",  # its typed messages of up to 256 KiB
    }


async def test_what_follows_a_member_of_gzip_is_unpacked_or_refused() -> None:
    async def unpack(*parts: bytes) -> bytes:
        async def chunks() -> AsyncIterator[bytes]:
            for part in parts:
                yield part

        return b"".join([it async for it in bodies.unpack_gzip(chunks())])

    content = bytes(MIB + 1)
    member = gzip.compress(content)
    assert await unpack(member * 2, member) == content * 3
    assert await unpack(member + bytes(9), bytes(9)) == content
    with pytest.raises(InvalidArgumentError, match="not valid gzip"):
        await unpack(member, b"more data")


@pytest.mark.parametrize("rules", [[f"a{it}" for it in range(65)], ["1.1.1.1:" + "0" * 600 + "1"]])
def test_network_rules_have_limits_before_they_are_parsed(rules: list[str]) -> None:
    with pytest.raises(InvalidArgumentError):
        make_network({"allowOut": rules}, has_internet=True)


def test_a_query_has_a_limit_for_its_parameters() -> None:
    with pytest.raises(InvalidArgumentError, match="1000 parameters"):
        read_query(b"a&" * 1001)


def test_the_headers_of_a_program_take_linear_time() -> None:
    names = b",".join(b"%d" % it for it in range(7000))
    began_s = time.thread_time()
    assert len(to_client([(b"connection", names), *[(b"a", b"")] * 30_000])) == 30_000
    assert time.thread_time() - began_s < 1


async def test_no_large_message_of_a_websocket_is_parsed_for_a_wrong_token() -> None:
    call = AsyncMock(route=next(it for it in read_routes() if it.rpc.name == "Exec"))
    call.connection.call.side_effect = UnauthenticatedError("the token is wrong")
    responses: asyncio.Queue[pb.ExecResponse] = asyncio.Queue()
    responses.put_nowait(pb.ExecResponse())  # a response does not replace the check
    call.open.return_value = Mock(read=responses.get)
    texts = ["", "{}", "[" * 20_000]
    receive = AsyncMock(side_effect=[{"type": "websocket.receive", "text": it} for it in texts])
    await SocketCall(call, [], is_binary=False).serve(receive, send := AsyncMock())
    send.assert_called_with({"type": "websocket.close", "code": 4401})


@pytest.mark.parametrize(
    ("size", "error"), [(16_384, InvalidArgumentError), (16_385, UnauthenticatedError)]
)
async def test_no_large_body_of_e2b_is_parsed_for_a_wrong_token(
    size: int, error: type[Exception]
) -> None:
    connection = Mock(call=AsyncMock(side_effect=UnauthenticatedError("the token is wrong")))
    receive = AsyncMock(return_value={"type": "http.request", "body": b"x" * size})
    with pytest.raises(error):
        await read_fields(Mock(receive=receive), connection)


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


async def test_a_login_with_a_damaged_cookie_is_refused() -> None:
    headers = Headers([(b"cookie", b"prism-login=a")])
    with pytest.raises(RefusedError, match="not begun"):
        await Logins(Mock())._finish(headers, {"state": "a"}, AsyncMock())  # noqa: SLF001


async def test_an_mcp_body_counts_while_its_token_is_checked() -> None:
    async def check_token(*_: object) -> None:
        with BodyMemory() as other, pytest.raises(RefusedError):
            other.resize(128 * MIB)
        raise UnauthenticatedError("wrong token")

    cluster = Mock()
    cluster.connect().call = check_token
    receive = AsyncMock(return_value={"type": "http.request", "body": bytes(MIB)})
    with pytest.raises(UnauthenticatedError):
        await McpService(cluster, "localhost")({"method": "POST", "headers": []}, receive, Mock())


async def test_a_body_can_be_evicted_while_its_timeout_expires(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def receive() -> Any:
        evict = counter.call_args.args[0]
        evict()  # makes the timeout expire
        try:
            await asyncio.Event().wait()
        finally:
            evict()

    counter = Mock()
    monkeypatch.setattr("prism_gateway.responses.RequestBufferCounter", counter)
    with pytest.raises(RefusedError):
        await read_body(receive, MIB)
