"""`prismctl ls` and `info`."""

from functools import partial
from typing import Annotated, Final, Literal

import typer
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.calls import run_on_sandbox
from prism_cli.command import command
from prism_cli.option_kinds import node_option
from prism_cli.sandbox.options import AllRegions, Name, Selector, Stale
from prism_cli.sandbox.protection import describe_protection
from prism_cli.sandbox.views import info_rows
from prism_cli.settings import Format, Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.output import (
    Column,
    message_to_dict,
    write_details,
    write_lines,
    write_one,
    write_table,
)
from prism_client.aio.operations.histories import get_history
from prism_client.enums import state_name
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import DeadlineError, PrismError

STATES: Final = [
    name.removeprefix("SANDBOX_STATE_") for name in sandbox_pb2.SandboxState.keys()[1:]
]
#: A healthy node answers in milliseconds, and `info` must not wait for a silent node.
_NODE_TIMEOUT_S: Final = 2.0


def _complete_state(incomplete: str) -> list[str]:
    return [state for state in map(str.lower, STATES) if state.startswith(incomplete.lower())]


def parse_state(text: str) -> str:
    """Return the name of a state in capitals."""
    if text.upper() not in STATES:
        raise typer.BadParameter(f"{text!r} is not a state; use one of {', '.join(STATES).lower()}")
    return text.upper()


@command(
    "ls",
    examples=[
        "prismctl ls",
        "prismctl ls --state ready --label team=search,env=test --sort node",
        "prismctl ls --watch",
        "prismctl ls --all-projects --watch",
        "prismctl ls --all-regions --watch",
        "prismctl -o json ls | jq '.[].name'",
    ],
)
def ls(
    settings: Settings,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Show each change until Ctrl-C.")
    ] = False,
    selector: Selector = None,
    state: Annotated[
        list[str] | None,
        typer.Option(
            "--state",
            metavar="STATE",
            parser=parse_state,
            help="Only sandboxes in this state, such as ready or lost; repeatable.",
            autocompletion=_complete_state,
        ),
    ] = None,
    node: Annotated[str, node_option("Only sandboxes on this node.")] = "",
    sort: Annotated[
        Literal["name", "age", "state", "node"],
        typer.Option("--sort", help="Sort the list; with age, the oldest sandbox comes first."),
    ] = "age",
    all_projects: Annotated[
        bool,
        typer.Option(
            "--all-projects", "-A", help="List the sandboxes of all projects; only for operators."
        ),
    ] = False,
    all_regions: AllRegions = False,
    stale: Stale = False,
) -> None:
    """List sandboxes with their state and node."""
    from prism_cli.sandbox.listing import Listing

    if watch and stale:
        raise typer.BadParameter("--watch needs a leader", param_hint="'--stale'")
    labels = quantities.parse_selector(selector)
    with Client(settings.client_config()) as client:
        listing = Listing(
            client,
            output=settings.format,
            labels=labels,
            states=state or [],
            node=node,
            sort=sort,
            stale=stale,
            all_projects=all_projects,
        )
        listing.run(watch, all_regions=all_regions)


@command(
    "info",
    examples=["prismctl sandbox info web", "prismctl sandbox info web -o json"],
)
def info(settings: Settings, name: Name, stale: Stale = False) -> None:
    """Show a sandbox with its state, node, limits and usage.

    For a pending sandbox, this also shows why nodes refuse it. For a sandbox with a history, it
    shows how many steps would be lost with the node, and why. NAME can be a name, an id, or a
    unique prefix of either.
    """
    # Imported here, because `prismctl ls` does not need it.
    from prism_client.aio.operations import sandboxes

    with Client(settings.client_config()) as client:
        sandbox = run(sandboxes.get(client.sandbox(name), with_usage=True, stale=stale))
        main = _find_main(client, sandbox) if settings.format is Format.TABLE else None
        history = None if settings.format is Format.NAME else _find_history(client, sandbox)
    lines = info_rows(sandbox, main, describe_protection(history) if history else "")
    data = message_to_dict(sandbox) | {"history": None}
    if history:
        fields = message_to_dict(history)
        data["history"] = {it: fields[it] for it in ("is_replicated", "protection_lag", "warning")}
    write_details(settings.format, data, sandbox.name, lines)


@command(
    "explain",
    examples=["prismctl sandbox explain web", "prismctl sandbox explain web -o json"],
)
def explain(settings: Settings, name: Name) -> None:
    """Say why a sandbox has ended, what it waits for and how long, or why it is on its node."""
    # Imported here, because `prismctl ls` does not need it.
    from prism_client.aio.operations import sandboxes

    sandbox = run_on_sandbox(settings, name, partial(sandboxes.get, with_explanation=True))
    if settings.format is not Format.TABLE:
        write_one(settings.format, sandbox, sandbox.name, [])
        return
    write_lines([f"{sandbox.name} is {state_name(sandbox.state)}.", *sandbox.explanation])
    if sandbox.placement:
        write_lines([""])
        columns = [
            Column("NODE", lambda each: each.node_name),
            Column("WHY NOT THERE", lambda each: each.reason),
        ]
        write_table(sandbox.placement, columns)


def _find_main(client: Client, sandbox: sandbox_pb2.Sandbox) -> sandbox_pb2.ExecInfo | None:
    """Return the exec of the image's own command; None if there is none, or it is not known."""
    if not sandbox.spec.HasField("start_command"):
        return None
    # Imported here, because `prismctl ls` does not need it.
    from prism_client.aio.operations import commands

    try:
        return run(commands.get(client.sandbox(sandbox.id), "main", _NODE_TIMEOUT_S))
    except PrismError:
        return None


def _find_history(client: Client, sandbox: sandbox_pb2.Sandbox) -> history_pb2.History | None:
    """Return the history of a sandbox, if it has begun. After an error, it has only a `warning`."""
    if not (sandbox.spec.history.ToNanoseconds() and sandbox.epoch):
        return None
    try:
        return client.run(get_history, sandbox.id, _NODE_TIMEOUT_S)
    except PrismError as error:
        if error.reason != DeadlineError.reason:
            return history_pb2.History(warning=error.message)
        advice = f"to wait longer: prismctl history info {client.connection.name_of(sandbox)}"
        return history_pb2.History(warning=f"no answer within {_NODE_TIMEOUT_S:g}s; {advice}")
