"""The MCP server says in one line which argument is wrong, so that a model can correct it."""

import pytest
from mcp.server.mcpserver.exceptions import ToolError

from prism_client import Usage
from prism_client.integrations.mcp import create_server, expose_at_gateway
from prism_client.integrations.mcp.output import Page, describe
from prism_client.integrations.mcp.server import MCPServer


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


def test_an_answer_has_the_usage_only_if_it_is_notable() -> None:
    small = Usage(0.1, 2**20, 0, 0)
    killed = Usage(0.1, 2**26, 0, 1)
    assert describe(Page(exit_code=1, usage=small), "ex-1") == "[exit status 1]"
    assert "1 killed for lack of memory]" in describe(Page(exit_code=1, usage=killed), "ex-1")
