"""The commands of `prismctl snapshot`."""

from collections.abc import Sequence
from typing import Annotated

import typer
from prism.image.v1.image_pb2 import NodeFailure

from prism_cli.calls import as_error, remove_each, run_once
from prism_cli.command import command
from prism_cli.completion import complete_snapshot
from prism_cli.image.commands import AllNodes, PullNode, pull_on_nodes
from prism_cli.settings import Settings
from prism_cli.snapshot.views import COLUMNS, info_rows
from prism_cli.terminal.errors import fail_if_any
from prism_cli.terminal.output import write_details, write_list
from prism_cli.terminal.quantities import parse_selector
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import delete_snapshot, get_snapshot, list_snapshots
from prism_contract.image_names import SNAPSHOT


@command(
    "ls",
    examples=[
        "prismctl snapshot ls",
        "prismctl snapshot ls --label step=3",
        "prismctl snapshot ls -o json",
    ],
)
def ls(
    settings: Settings,
    selector: Annotated[
        list[str] | None,
        typer.Option(
            "--label",
            "-l",
            metavar="KEY=VALUE[,…]",
            help="Only snapshots with all of these labels; repeatable.",
        ),
    ] = None,
) -> None:
    """List the snapshots with their sizes, copies and nodes, even if a node is unreachable."""
    labels = parse_selector(selector)
    snapshots, failures = run_once(settings, list_snapshots, labels=labels)
    write_list(
        settings.format,
        snapshots,
        COLUMNS,
        lambda snapshot: snapshot.name,
        empty="no snapshot has these labels"
        if labels
        else "there are no snapshots; to save one: prismctl sandbox snapshot SANDBOX --name ready",
        by_name=True,
    )
    fail_if_any(settings, [as_error(failure) for failure in failures])


@command("info", examples=["prismctl snapshot info ready"])
def info(
    settings: Settings,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="Name of the snapshot.",
            autocompletion=complete_snapshot,
        ),
    ],
) -> None:
    """Show a snapshot with its sandbox, image, limits and nodes."""
    snapshot = run_once(settings, get_snapshot, name)
    write_details(settings.format, snapshot, snapshot.name, info_rows(snapshot))


@command(
    "pull",
    examples=[
        "prismctl --region west snapshot pull ready",
        "prismctl snapshot pull ready --all-nodes",
    ],
)
def pull(
    settings: Settings,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the snapshot.")],
    node: PullNode = "",
    all_nodes: AllNodes = False,
) -> None:
    """Get a snapshot and its image from another node or region, so that sandboxes start at once.

    This is optional: when you create a sandbox, its node gets the snapshot if necessary.
    """
    pull_on_nodes(settings, SNAPSHOT + name, node, all_nodes=all_nodes)


@command("rm", examples=["prismctl snapshot rm ready"])
def rm(
    settings: Settings,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME...",
            help="Names of snapshots.",
            autocompletion=complete_snapshot,
        ),
    ],
) -> None:
    """Remove snapshots from all nodes. Sandboxes that were created from them are not affected."""

    async def remove(connection: Connection, name: str) -> tuple[bool, Sequence[NodeFailure]]:
        return True, (await delete_snapshot(connection, name)).failures

    remove_each(settings, names, remove)
