"""`prismctl sandbox connections`."""

from functools import partial
from typing import Annotated, Final

import typer
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.calls import run_on_sandbox
from prism_cli.command import command
from prism_cli.sandbox.options import Name
from prism_cli.sandbox.refusals import allow_command, missing_options
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import Column, as_data, format_age, write_data, write_list
from prism_cli.terminal.quantities import format_bytes
from prism_client.aio.operations import sandboxes
from prism_client.enums import enum_name
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run

#: Characters of a destination in the table. A longer one loses its start, so that the other columns
#: stay visible.
_DESTINATION_MAX: Final = 50


@command(
    "connections",
    examples=[
        "prismctl sandbox connections web",
        "prismctl sandbox connections web --only-refused",
        "prismctl sandbox connections web -o json",
    ],
)
def connections(
    settings: Settings,
    name: Name,
    only_refused: Annotated[
        bool, typer.Option("--only-refused", help="List only what was refused.")
    ] = False,
) -> None:
    """List what a sandbox has connected to, and what was refused.

    Each line sums up all connections to one destination. It shows the rule that allowed them, or
    the option that would allow them. This also works while the sandbox is stopped.
    """
    log = run_on_sandbox(
        settings, name, partial(sandboxes.list_connections, only_refused=only_refused)
    )
    if settings.format in (Format.JSON, Format.YAML):
        write_data(settings.format, as_data(log))
        return
    write_list(
        settings.format,
        log.connections,
        [
            Column("DESTINATION", _short_destination),
            Column("PROTOCOL", lambda e: enum_name(pb.ConnectionProtocol.DESCRIPTOR, e.protocol)),
            Column("SENT", lambda each: _bytes(each.sent_bytes), is_minor=True),
            Column("RECEIVED", lambda each: _bytes(each.received_bytes), is_minor=True),
            Column("COUNT", lambda each: str(each.count), is_minor=True),
            Column("ADDRESS", lambda each: each.address if each.name else "", is_minor=True),
            Column("LAST", lambda each: format_age(each.last_time), is_minor=True),
            Column("RESULT", lambda each: enum_name(pb.ConnectionResult.DESCRIPTOR, each.result)),
            Column("RULE", _explain),
        ],
        _destination,
        empty=f"the log of {name} has no {'refused ' if only_refused else ''}connections",
    )
    if log.HasField("dropped"):
        dropped = log.dropped
        allowed = (
            f"{dropped.allowed_count} allowed connections ({format_bytes(dropped.sent_bytes)} "
            f"sent, {format_bytes(dropped.received_bytes)} received)"
        )
        parts = [allowed] if dropped.allowed_count else []
        parts += [f"{dropped.refused_count} refused connections"] if dropped.refused_count else []
        print_message(f"the log had no room for {' and '.join(parts)}")
    if settings.format is Format.TABLE and any(each.allow_option for each in log.connections):
        with Client(settings.client_config()) as client:
            sandbox = run(sandboxes.get(client.sandbox(name)))
            full_name = client.connection.name_of(sandbox)
        if options := missing_options(log.connections, sandbox.spec.network):
            print_message(f"to allow what was refused: {allow_command(full_name, options)}")


def _destination(connection: pb.Connection) -> str:
    host = connection.name or connection.address
    if not connection.port:
        return host
    return f"[{host}]:{connection.port}" if ":" in host else f"{host}:{connection.port}"


def _short_destination(connection: pb.Connection) -> str:
    """Return the destination, truncated at the start so that the other columns stay visible."""
    text = _destination(connection)
    return text if len(text) <= _DESTINATION_MAX else f"...{text[3 - _DESTINATION_MAX :]}"


def _bytes(count: int) -> str:
    return format_bytes(count) if count else ""


def _explain(connection: pb.Connection) -> str:
    cached = format_bytes(connection.cached_bytes)
    parts = (
        connection.rule,
        connection.allow_option and f"needs {connection.allow_option}",
        connection.url,
        connection.detail,
        f"{connection.failed_count} failed" if connection.failed_count else "",
        f"{cached} bytes from the cache" if connection.cached_bytes else "",
    )
    return "; ".join(filter(None, parts))
