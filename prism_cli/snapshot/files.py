"""`prismctl snapshot diff` and `prismctl snapshot cat`."""

from typing import Annotated

import typer

from prism_cli.command import command
from prism_cli.completion import complete_snapshot
from prism_cli.sandbox.diff import (
    ComparedPath,
    Patch,
    Since,
    Tar,
    Text,
    WithIgnored,
    write_diff,
    write_parts,
)
from prism_cli.settings import Settings
from prism_client.aio.operations.snapshot_files import read_snapshot_file
from prism_client.arguments import check_text
from prism_client.sync.client import Client

_Snapshot = Annotated[
    str,
    typer.Argument(metavar="NAME", help="Name of the snapshot.", autocompletion=complete_snapshot),
]


@command(
    "diff",
    examples=[
        "prismctl snapshot diff step-2 --since step-1",
        "prismctl snapshot diff step-2 /repo --since step-1 --patch",
    ],
)
def diff(
    settings: Settings,
    name: _Snapshot,
    path: ComparedPath = "/",
    since: Since = "",
    patch: Patch = False,
    text: Text = False,
    tar: Tar = False,
    with_ignored: WithIgnored = False,
) -> None:
    """List the paths that a snapshot has added (A), changed (C) and deleted (D).

    Without --since, the snapshot is compared with its image.
    """
    write_diff(
        settings, {"snapshot": name, "since": since, "path": path}, patch, text, tar, with_ignored
    )


@command("cat", examples=["prismctl snapshot cat ready /repo/main.py"])
def cat(
    settings: Settings,
    name: _Snapshot,
    path: Annotated[str, typer.Argument(metavar="PATH", help="Path of the file.")],
) -> None:
    """Print a file of a snapshot, without starting a sandbox."""
    with Client(settings.client_config()) as client:
        write_parts(read_snapshot_file(client.connection, check_text("name", name), path))
