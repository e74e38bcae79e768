"""The messages, pages and file edits of the MCP tools."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlsplit

import pytest
from mcp import Client, MCPError
from mcp.server.mcpserver.exceptions import ToolError
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import PrismError, Usage
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.config import DEFAULT_GATEWAY, ClientConfig, load_config
from prism_client.integrations.mcp import create_server, expose_at_gateway, stdio
from prism_client.integrations.mcp.output import PAGE_BYTES, Page, describe
from prism_client.integrations.mcp.server import MCPServer
from prism_client.integrations.mcp.tools import Tools
from tests.rigs.fakes.prism import FakePrism


@pytest.fixture(scope="module")
def server() -> MCPServer:
    def connect() -> None:
        raise AssertionError("a call with wrong arguments must not reach the cluster")

    return create_server(connect, expose_at_gateway)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("tool", "arguments", "message"),
    [
        (
            "run_code",
            {},
            "run_code: sandbox is missing: Name from create_sandbox; code is missing: string",
        ),
        (
            "create_sandbox",
            {"allow_network": [1]},
            "create_sandbox: allow_network.0 must be a valid string",
        ),
    ],
)
async def test_wrong_arguments_are_named_with_what_to_give(
    server: MCPServer, tool: str, arguments: dict[str, object], message: str
) -> None:
    with pytest.raises(ToolError) as refused:
        await server.call_tool(tool, arguments)
    assert str(refused.value) == message


async def test_there_is_no_endless_stream_of_notifications(server: MCPServer) -> None:
    async with Client(server) as client:
        with pytest.raises(MCPError, match="not found"):
            async with client.listen(tools_list_changed=True):
                pass


def test_an_answer_has_the_usage_only_if_it_is_notable() -> None:
    small = Usage(0.1, 2**20, 0, 0)
    killed = Usage(0.1, 2**26, 0, 1)
    assert describe(Page(exit_code=1, usage=small), "ex-1") == "[exit status 1]"
    assert "1 killed for lack of memory]" in describe(Page(exit_code=1, usage=killed), "ex-1")


@pytest.fixture
async def tools(fake: FakePrism, config: ClientConfig) -> AsyncIterator[Tools]:
    fake.put("box")
    connection = Connection(config)
    yield Tools(lambda: connection, expose_at_gateway)
    await connection.close()


async def test_lines_are_numbered_as_by_grep(fake: FakePrism, tools: Tools) -> None:
    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=b"a\fb\rc\nd\r\n")]
    assert await tools.read_file("box", "/a", first_line=2) == "d\r\n"


async def test_an_edit_does_not_give_a_file_the_mode_of_its_link(
    fake: FakePrism, tools: Tools
) -> None:
    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=b"a")]
    fake.StatFile = lambda _: pb.FileInfo(mode=0o777)
    fake.WriteFile = None
    await tools.edit_file("box", "/link", "a", "b")
    assert [each.mode for each in fake.requests("WriteFile")] == [0]


async def test_the_next_page_starts_after_dropped_output(fake: FakePrism, tools: Tools) -> None:
    fake.AttachExec = lambda *_: [
        pb.ExecResponse(started={"exec_id": "ex-1"}),
        pb.ExecResponse(output={"sequence": 500 + PAGE_BYTES, "data": b"x" * PAGE_BYTES}),
        pb.ExecResponse(exit={}),
    ]
    page = await tools.read_output("box", "ex-1", wait_seconds=60)
    assert page.startswith("[500 bytes of older output")
    assert page.endswith(f"start={500 + PAGE_BYTES}]")


async def test_a_summary_splits_no_character(fake: FakePrism, tools: Tools) -> None:
    data = ("€" * PAGE_BYTES + "x").encode()
    fake.Exec = lambda *_: [
        pb.ExecResponse(started={"exec_id": "ex-1"}),
        pb.ExecResponse(output={"sequence": len(data), "data": data}),
        pb.ExecResponse(exit={}),
    ]
    summary = await tools.run_command("box", "cat prices")
    assert "\N{REPLACEMENT CHARACTER}" not in summary
    assert f"[{len(data) - 3 * summary.count('€') - 1:,} bytes are left out" in summary
    assert "start=4095]" in summary


async def test_parallel_edits_of_a_file_are_all_kept(fake: FakePrism, tools: Tools) -> None:
    versions = [b"a b"]

    def write(first: pb.WriteFileRequest, _others: object) -> pb.FileInfo:
        versions.append(first.data)
        return pb.FileInfo()

    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=versions[-1])]
    fake.WriteFile = write
    await asyncio.gather(*(tools.edit_file("box", "/a", old, old.upper()) for old in "ab"))
    assert versions[-1] == b"A B"


async def test_an_edit_with_overlapping_matches_is_refused(fake: FakePrism, tools: Tools) -> None:
    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=b"x\nx\nx\n")]
    with pytest.raises(ToolError, match="overlapping"):
        await tools.edit_file("box", "/a", "x\nx\n", "y\n")


async def test_a_plain_search_has_no_option_that_busybox_lacks(
    fake: FakePrism, tools: Tools
) -> None:
    fake.Exec = lambda *_: [pb.ExecResponse(started={"exec_id": "ex-1"}), pb.ExecResponse(exit={})]
    await tools.search_files("box", "a")
    await tools.search_files("box", "a", files="*.py")
    plain, filtered = fake.requests("Exec")
    assert plain.argv == ["grep", "-rnIE", "-m20", "-e", "a", "--", "."]
    assert "--include=*.py" in filtered.argv


async def test_a_search_that_cannot_start_says_why(fake: FakePrism, tools: Tools) -> None:
    report = b"prism: working directory /gone: No such file or directory\n"
    fake.Exec = lambda *_: [
        pb.ExecResponse(started={"exec_id": "ex-1"}),
        pb.ExecResponse(output={"data": report, "sequence": len(report)}),
        pb.ExecResponse(exit={"exit_code": 127, "reason": "NOT_FOUND"}),
    ]
    with pytest.raises(ToolError, match="working directory /gone"):
        await tools.search_files("box", "a")


async def test_a_killed_search_is_incomplete(fake: FakePrism, tools: Tools) -> None:
    fake.Exec = lambda *_: [
        pb.ExecResponse(started={"exec_id": "ex-1"}),
        pb.ExecResponse(exit={"signal": 9}),
    ]
    assert "incomplete" in await tools.search_files("box", "a")


@pytest.mark.parametrize("text", ["€€€€\n" * PAGE_BYTES, "€" * PAGE_BYTES], ids=["lines", "line"])
async def test_a_page_is_measured_in_bytes(fake: FakePrism, tools: Tools, text: str) -> None:
    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=text.encode())]
    page = str(await tools.read_file("box", "/a"))
    assert len(page.rpartition("\n[")[0].encode()) in range(PAGE_BYTES - 20, PAGE_BYTES + 1)


async def test_a_listing_of_long_names_fits_into_a_page(fake: FakePrism, tools: Tools) -> None:
    files = [pb.FileInfo(path=f"/{number:0245}") for number in range(100)]
    fake.ListFiles = lambda _: pb.ListFilesResponse(files=files)
    assert "[at least 36 more;" in await tools.list_files("box")


async def test_the_content_decides_the_type_of_an_image(fake: FakePrism, tools: Tools) -> None:
    fake.ReadFile = lambda _: [pb.ReadFileResponse(data=b"\xff\xd8\xff")]
    image = await tools.read_file("box", "/a.png")
    assert not isinstance(image, str)
    assert image.to_image_content().mime_type == "image/jpeg"
    fake.ReadFile = lambda _: []
    assert await tools.read_file("box", "/a.png") == "[/a.png has 0 lines]"


async def test_a_port_gets_a_new_url_after_a_stop_has_ended_its_forward(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gone = PrismError("the sandbox has stopped", reason="SANDBOX_GONE")
    monkeypatch.setattr(PortForwarder, "connect", AsyncMock(side_effect=gone))
    arguments = Mock(config=ClientConfig()), pb.Sandbox(id="sb-1"), 80
    async with vars(stdio)["_exposed_ports"]() as expose, asyncio.timeout(20):
        first = await expose(*arguments)
        assert await expose(*arguments) == first
        _, writer = await asyncio.open_connection("127.0.0.1", urlsplit(first).port)
        while await expose(*arguments) is first:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        writer.close()


async def test_a_named_gateway_is_used_also_if_it_is_the_default_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PRISM_GATEWAY", DEFAULT_GATEWAY)
    monkeypatch.setattr(stdio, "expose_at_gateway", AsyncMock(return_value="at the gateway"))
    connection = Mock(config=load_config())
    async with vars(stdio)["_exposed_ports"]() as expose:
        assert await expose(connection, pb.Sandbox(id="sb-1"), 80) == "at the gateway"
