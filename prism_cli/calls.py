"""RPC helpers for CLI commands, with error reports per object or node."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING

from prism_cli.settings import Settings
from prism_cli.terminal.errors import fail_if_any
from prism_cli.terminal.output import write_removed
from prism_client.aio.operations.reference import SandboxRef
from prism_client.failures import error_of
from prism_client.sync.client import Arguments, Client, Operation, Response
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError

if TYPE_CHECKING:
    from prism.image.v1.image_pb2 import NodeFailure


def run_once(
    settings: Settings,
    operation: Operation[Arguments, Response],
    /,
    *arguments: Arguments.args,
    **named: Arguments.kwargs,
) -> Response:
    """Connect to the cluster for a single operation."""
    with Client(settings.client_config()) as client:
        return client.run(operation, *arguments, **named)


def run_on_sandbox(
    settings: Settings, name: str, operation: Callable[[SandboxRef], Awaitable[Response]]
) -> Response:
    """Connect to the cluster for a single operation on the sandbox with this name or id."""
    with Client(settings.client_config()) as client:
        return run(operation(client.sandbox(name)))


def as_error(failure: "NodeFailure") -> tuple[str, PrismError]:
    """Return the name of the node and its error."""
    return f"node {failure.node_name}", error_of(failure)


def remove_each(
    settings: Settings,
    names: Iterable[str],
    remove: Operation[[str], tuple[bool, Sequence["NodeFailure"]] | None],
) -> None:
    """Remove objects, and print the name of each one that was removed.

    `remove` removes one object. It returns whether anything was removed, and the nodes that failed;
    or None, if it raises each failure.

    Raises:
        Exit: Something could not be removed.
    """
    failures: list[tuple[str, PrismError]] = []
    removed: list[str] = []
    with Client(settings.client_config()) as client, ExitStack() as at_end:
        at_end.callback(write_removed, settings.format, removed)  # also after Ctrl-C
        for name in dict.fromkeys(names):
            try:
                is_removed, failed = client.run(remove, name) or (True, ())
            except PrismError as error:
                failures.append(("", error))
                continue
            failures += map(as_error, failed)
            if is_removed:
                removed.append(name)
    fail_if_any(settings, failures)


def check_project(client: Client) -> None:
    """Raise NotFoundError for an unknown project, so that commands do not print an empty list."""
    if client.connection.config.project:
        from prism_client.aio.operations.projects import get_project

        client.run(get_project)
