"""Calls the cluster for commands, and reports failures of several objects or nodes."""

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack

import typer
from google.rpc import error_details_pb2, status_pb2
from grpc.aio import UnaryUnaryMultiCallable
from prism.image.v1 import image_pb2 as pb

from prism_cli.settings import Settings
from prism_cli.terminal.errors import EXIT_FAILED, print_failures
from prism_cli.terminal.output import write_removed
from prism_client.aio.connection import Stubs
from prism_client.sync.client import Client, Request, Response
from prism_common.errors import PrismError
from prism_common.rpc.status import DOMAIN, RemoteError


def call(
    settings: Settings,
    method: "Callable[[Stubs], UnaryUnaryMultiCallable[Request, Response]]",
    request: Request,
) -> Response:
    """Connect to the cluster for a single call."""
    with Client(settings.client_config()) as client:
        return client.call(method, request)


def as_error(failure: pb.NodeFailure) -> tuple[str, PrismError]:
    """Return the name of the node and its error."""
    status = status_pb2.Status(code=failure.code, message=failure.message)
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=failure.reason, domain=DOMAIN))
    return f"node {failure.node_name}", RemoteError(status)


def fail_if_any(settings: Settings, failures: Sequence[tuple[str, PrismError]]) -> None:
    """Print failures, each with what it is about.

    Raises:
        Exit: There are failures; the status is 1.
    """
    if failures:
        sys.stdout.flush()
        print_failures(settings, failures)
        raise typer.Exit(EXIT_FAILED)


def remove_each(
    settings: Settings,
    names: Iterable[str],
    remove: Callable[[Client, str], tuple[bool, Sequence[pb.NodeFailure]]],
) -> None:
    """Remove objects, and print the name of each one that was removed.

    Args:
        settings: The global options.
        names: The objects.
        remove: Removes one. Returns whether anything was removed, and the nodes that failed.

    Raises:
        Exit: Something could not be removed; the status is 1.
    """
    failures: list[tuple[str, PrismError]] = []
    removed: list[str] = []
    with Client(settings.client_config()) as client, ExitStack() as at_end:
        at_end.callback(write_removed, settings.format, removed)  # also after Ctrl-C
        for name in names:
            try:
                is_removed, failed = remove(client, name)
            except PrismError as error:
                failures.append(("", error))
                continue
            failures += map(as_error, failed)
            if is_removed:
                removed.append(name)
    fail_if_any(settings, failures)
