"""Streaming calls of the REST API, against fake streams."""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from google.protobuf.message_factory import GetMessageClass
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.streams.requests import RequestStream
from prism_contract.errors import InvalidArgumentError, PrismError, SandboxSavedError
from prism_gateway.rest.calls import Call
from prism_gateway.rest.commands import run_command
from prism_gateway.rest.raw_bodies import download
from prism_gateway.rest.routes import read_routes
from prism_gateway.rest.service import RestApi


class Cat:
    """The stream of a command that copies its input. It blocks while its output is unread."""

    def __init__(self) -> None:
        self.responses: asyncio.Queue[pb.ExecResponse] = asyncio.Queue(1)
        self.responses.put_nowait(pb.ExecResponse(started=pb.ExecStarted()))
        self.read = self.responses.get

    async def write(self, request: pb.ExecRequest) -> None:
        await self.responses.put(pb.ExecResponse(output=pb.ExecOutput(data=request.stdin)))

    async def end(self) -> None:
        await self.responses.put(pb.ExecResponse(exit=pb.ExecExit()))

    def cancel(self) -> None: ...


async def run_cat(monkeypatch: pytest.MonkeyPatch, start: pb.ExecStart) -> bytes:
    monkeypatch.setattr(RequestStream, "open", AsyncMock(return_value=Cat()))
    requests = [pb.ExecRequest(start=start), *[pb.ExecRequest(stdin=b"a")] * 3]
    connection = Mock(timeout_s=60, sandbox_timeout_s=60)
    async with asyncio.timeout(60):
        return b"".join([each.output.data async for each in run_command(connection, requests)])


async def test_output_is_read_while_input_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await run_cat(monkeypatch, pb.ExecStart()) == b"aaa"


async def test_input_for_a_detached_command_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidArgumentError, match="detach"):
        await run_cat(monkeypatch, pb.ExecStart(detach=True))


@pytest.mark.parametrize(
    ("name", "fields", "status", "origin"),
    [
        ("ListHistories", {}, 503, "cluster"),
        ("CountHistories", {}, 503, "cluster"),
        ("SummarizeHistories", {"is_limited": True}, 400, "caller"),
        ("ListSteps", {"is_limited": True}, 400, "caller"),
    ],
)
async def test_an_incomplete_search_is_an_error_with_its_result(
    name: str, fields: dict[str, bool], status: int, origin: str
) -> None:
    (route,) = (it for it in read_routes() if it.rpc.name == name)
    response = getattr(history_pb2, f"{name}Response")(warning="some are missing", **fields)
    connection = Mock(call=AsyncMock(return_value=response))

    async def answer(*, allows_partial: bool) -> tuple[int, Any]:
        send = AsyncMock()
        request = GetMessageClass(route.rpc.input_type)()
        await Call(connection, route, [request], allows_partial=allows_partial).answer(send)
        start, body = (it.args[0] for it in send.call_args_list)
        return start["status"], json.loads(body["body"])

    code, failure = await answer(allows_partial=False)
    assert code == status
    assert failure["error"]["details"][0]["metadata"]["origin"] == origin
    assert await answer(allows_partial=True) == (200, failure["result"])


async def test_a_problem_at_the_start_of_an_archive_gets_an_http_status() -> None:
    async def responses() -> AsyncIterator[pb.ReadArchiveResponse]:
        response = pb.ReadArchiveResponse()
        response.problems.add(path=b"secret", message="Permission denied")
        yield response

    receive: Any = asyncio.Event().wait
    send = AsyncMock()
    with pytest.raises(PrismError, match="Permission denied"):
        await download(Mock(responses=responses), receive, send)
    assert not send.called


@pytest.mark.parametrize(("name", "has_id"), [("WatchSandboxes", True), ("WatchCluster", False)])
async def test_events_have_an_id_only_if_their_stream_can_be_resumed(
    name: str, has_id: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    route = next(it for it in read_routes() if it.rpc.name == name)

    async def responses(_: Call) -> AsyncIterator[Any]:
        yield GetMessageClass(route.rpc.output_type)(revision=7)

    monkeypatch.setattr(Call, "responses", responses)
    receive: Any = asyncio.Event().wait
    await Call(Mock(), route).answer_with_events(receive, send := AsyncMock())
    assert send.call_args_list[1].args[0]["body"].startswith(b"id: 7\n") == has_id


async def test_the_query_of_a_websocket_sets_fields_of_its_first_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Call, "open", opened := AsyncMock(side_effect=PrismError("enough")))
    path = "/v1/sandboxes/web/execs/1:attach"
    scope = {
        "type": "websocket",
        "path": path,
        "raw_path": path.encode(),
        "headers": [(b"authorization", b"Bearer a")],
        "query_string": b"binary=true&start.afterSequence=5",
    }
    cluster = MagicMock(update_policy=AsyncMock())
    cluster.connect().config.token = "a"
    receive = AsyncMock(return_value={"type": "websocket.receive", "text": "{}"})
    await RestApi(cluster, "localhost")(scope, receive, AsyncMock())
    assert opened.call_args.args[0].start.after_sequence == 5


async def test_a_command_waits_for_its_sandbox_as_long_as_other_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_client.aio.connection.retry_delay_s", lambda *_: 1e-6)
    monkeypatch.setattr(
        RequestStream, "open", AsyncMock(side_effect=[SandboxSavedError("it moves"), Cat()])
    )
    responses = run_command(Mock(timeout_s=0, sandbox_timeout_s=60), [pb.ExecRequest()])
    assert [it async for it in responses][-1].HasField("exit")


async def test_a_browser_can_sign_out_although_the_cluster_has_never_answered() -> None:
    cluster = MagicMock(update_policy=AsyncMock(side_effect=PrismError("no answer")))
    cluster.connect().call = cluster.update_policy
    scope = {"type": "http", "method": "DELETE", "path": "/session", "headers": []}
    await RestApi(cluster, "localhost")(scope, AsyncMock(), send := AsyncMock())
    assert b"Max-Age=0" in dict(send.call_args_list[0].args[0]["headers"])[b"set-cookie"]
