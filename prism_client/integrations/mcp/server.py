"""The MCP server with all tools."""

import functools
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from mcp.server import MCPServer
from mcp.server.mcpserver import Context
from mcp.server.mcpserver.exceptions import ToolError
from mcp_types import CallToolResult, InputRequiredResult, ToolAnnotations
from pydantic import ValidationError
from pydantic_core import ErrorDetails

from prism_client.aio.connection import Connection
from prism_client.integrations.mcp.tools import Expose, Tools, notes
from prism_contract import __version__
from prism_contract.errors import PrismError
from prism_contract.names import shorten

_INSTRUCTIONS: Final = (
    "Prism runs code in sandboxes: isolated Linux machines, in which nothing can harm the user's "
    "machine. Create one sandbox for a task, use it for all steps, and delete it at the end."
)
#: Annotations of the tools, for clients that ask the user before some calls.
_READS: Final = ToolAnnotations(read_only_hint=True, open_world_hint=False)
_WRITES: Final = ToolAnnotations(read_only_hint=False, destructive_hint=False)
_DESTROYS: Final = ToolAnnotations(read_only_hint=False, destructive_hint=True)


class _Server(MCPServer[Any]):
    """Refuses wrong arguments with a one-line message that a model can act on.

    The library ignores unknown arguments, so a model that uses a wrong option name would believe
    that the option has an effect.
    """

    async def call_tool(
        self, name: str, arguments: dict[str, Any], context: Context[Any, Any] | None = None
    ) -> CallToolResult | InputRequiredResult:
        """Call a tool.

        Raises:
            ToolError: It fails, or an argument is wrong.
        """
        known: dict[str, Any] = {}
        for tool in await self.list_tools():
            if tool.name == name:
                known = tool.input_schema.get("properties", {})
                if unknown := [each for each in arguments if each not in known]:
                    raise ToolError(
                        f"{name} has no argument {', '.join(map(shorten, unknown))}; "
                        f"it has {', '.join(known) or 'none'}"
                    )
        try:
            return await super().call_tool(name, arguments, context)
        except ToolError as error:
            if not isinstance(error.__cause__, ValidationError):
                raise
            problems = (_describe(each, known) for each in error.__cause__.errors())
            raise ToolError(f"{name}: {'; '.join(problems)}") from None


def _describe(problem: ErrorDetails, known: Mapping[str, Any]) -> str:
    """Return a message that says which argument is wrong, and which value it needs.

    Args:
        problem: The validation error from pydantic.
        known: The JSON schema of each argument of the tool.
    """
    argument = ".".join(map(str, problem["loc"]))
    if problem["type"] != "missing":
        return f"{argument} {problem['msg'].replace('Input should', 'must', 1)}"
    schema = known.get(argument, {})
    return f"{argument} is missing: {schema.get('description') or schema.get('type', 'give it')}"


def create_server(connect: Callable[[], Connection], expose: Expose) -> MCPServer[Any]:
    """Return a server, which the caller runs.

    Args:
        connect: Returns the connection of the caller. Called for each request.
        expose: Makes a port of a sandbox reachable, and returns its address.
    """
    server = _Server(
        "prism",
        instructions=_INSTRUCTIONS,
        version=__version__,
        log_level=None,
        # The tools never change. A subscription would hold a connection forever, without a token.
        subscriptions=False,
    )
    tools = Tools(connect, expose)
    for tool, annotations in (
        (tools.create_sandbox, _WRITES),
        (tools.run_command, _WRITES),
        (tools.run_code, _WRITES),
        (tools.read_output, _READS),
        (tools.stop_command, _DESTROYS),
        (tools.read_file, _READS),
        (tools.write_file, _WRITES),
        (tools.edit_file, _WRITES),
        (tools.list_files, _READS),
        (tools.search_files, _READS),
        (tools.show_changes, _READS),
        (tools.expose_port, _WRITES),
        (tools.snapshot_sandbox, _WRITES),
        (tools.restore_sandbox, _DESTROYS),
        (tools.list_sandboxes, _READS),
        (tools.delete_sandbox, _DESTROYS),
    ):
        # Models read text best. A structured copy would only take more of their context.
        server.add_tool(_with_messages(tool), annotations=annotations, structured_output=False)
    return server


def _with_messages(tool: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap a tool so that the model sees why Prism refused a call, and the call's notes."""

    @functools.wraps(tool)
    async def call(*args: Any, **options: Any) -> Any:
        told: list[str] = []
        notes.set(told)
        try:
            result = await tool(*args, **options)
        except PrismError as error:
            raise ToolError("\n".join((*told, error.message))) from error
        except ToolError as error:
            raise ToolError("\n".join((*told, str(error)))) from None
        return "\n".join((*told, result)) if isinstance(result, str) else [*told, result]

    return call
