"""MCP over HTTP, with the client of the official library."""

import asyncio
from contextlib import suppress
from urllib.parse import urlsplit

from mcp import Client
from mcp_types import TextContent

from prism_contract.limits import MIB
from tests.integration.gateway.hostile_requests import many_lists, watched
from tests.rigs.gateway import GatewayClient
from tests.rigs.waiting import wait_for


async def use(client: Client, tool: str, **arguments: object) -> str:
    result = await client.call_tool(tool, arguments)
    (content,) = result.content
    assert isinstance(content, TextContent)
    assert not result.is_error, content.text
    return content.text


async def test_model_uses_a_sandbox_and_the_user_its_port(gateway: GatewayClient) -> None:
    async with Client(f"http://{gateway.address}/mcp") as client:
        name = (await use(client, "create_sandbox")).split()[2]
        ran = await use(client, "run_code", sandbox=name, code="print(6 * 7)")
        assert ran == "42\n[exit status 0]"
        serve = "python3 -m http.server 80"
        await use(client, "run_command", sandbox=name, command=serve, wait_seconds=0.1)
        url = await use(client, "expose_port", sandbox=name, port=80)
        parts = urlsplit(url)
        assert parts.netloc.endswith(f".localhost:{gateway.address.partition(':')[2]}")

        def is_served() -> bool:
            host = {"Host": parts.netloc}
            page = gateway.request("GET", f"/?{parts.query}", None, host)
            return b"Directory listing" in page.body

        await asyncio.to_thread(wait_for, "the server", is_served)
        await use(client, "delete_sandbox", sandbox=name)


async def test_web_pages_and_hostile_requests_are_refused(gateway: GatewayClient) -> None:
    def ping(params: bytes = b"{}", **more: str) -> int:
        call = b'{"jsonrpc":"2.0","id":1,"method":"ping","params":%s}' % params
        accept = {
            "Accept": "application/json, text/event-stream",
            "Content-Type": "application/json",
        }
        return gateway.request("POST", "/mcp", call, accept | more).status

    assert ping() == 200  # loads the service, which takes seconds
    assert ping(Origin="https://evil.example") == 403
    assert ping(Host="evil.example") == 421
    with watched(gateway):
        assert ping(b'{"a":"%s"}' % (b"x" * MIB)) == 200
        assert ping(many_lists(4 * MIB - 1000)) == 400
        with suppress(OSError):  # the gateway can refuse it before it has arrived
            assert ping(bytes(20 * MIB)) == 413
