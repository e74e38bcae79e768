"""`prismctl mcp`: gives sandboxes to language models, through the Model Context Protocol."""

from prism_cli.command import command
from prism_cli.settings import Settings


@command(
    "mcp",
    examples=[
        "claude mcp add prism -- prismctl mcp",
        "prismctl --api node1:8008,node2:8008 mcp",
    ],
)
def mcp(settings: Settings) -> None:
    """Serve MCP on standard input and output.

    Editors and agents start this command to get tools that run code in sandboxes. Their
    configuration is on the page docs/integrations/editors.md#mcp.
    """
    import asyncio

    from prism_client.integrations.mcp import serve_stdio

    asyncio.run(serve_stdio(settings.client_config()))
