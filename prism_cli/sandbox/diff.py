"""`prismctl sandbox diff`, and the code that it shares with `prismctl snapshot diff`."""

import codecs
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Annotated, Any

import typer
from prism.sandbox.v1.sandbox_pb2 import FILE_TYPE_DIRECTORY
from prism.snapshot.v1 import files_pb2 as pb

from prism_cli.command import command
from prism_cli.completion import complete_snapshot
from prism_cli.sandbox import options
from prism_cli.settings import Format, Settings
from prism_cli.terminal.output import spinner, write_all, write_each, write_lines
from prism_client.aio.operations.snapshot_files import list_changes, read_changes
from prism_client.aio.snapshot_files import LETTERS
from prism_client.arguments import check_text
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate
from prism_contract.errors import NotFoundError
from prism_contract.escaping import escape_controls

ComparedPath = Annotated[
    str,
    typer.Argument(
        metavar="[PATH]",
        help="Compare only this directory. In a patch or an archive, names are relative to it.",
    ),
]
Since = Annotated[
    str,
    typer.Option(
        "--since",
        metavar="SNAPSHOT",
        help="The snapshot with the earlier files.",
        autocompletion=complete_snapshot,
    ),
]
Patch = Annotated[bool, typer.Option("--patch", help="Print a unified diff, for `git apply`.")]
Text = Annotated[
    bool,
    typer.Option(
        "--text",
        help="Print a unified diff in which binary files count as text, for `patch -p1`.",
    ),
]
WithIgnored = Annotated[
    bool, typer.Option("--with-ignored", help="In a patch, include the files that git ignores.")
]
Tar = Annotated[
    bool, typer.Option("--tar", help="Write a tar archive with the added and changed files.")
]


@command(
    "diff",
    examples=[
        "prismctl sandbox diff web",
        "prismctl sandbox diff web /repo --since ready --patch | git apply",
        "prismctl sandbox diff web /workspace --tar > results.tar",
    ],
)
def diff(
    settings: Settings,
    name: options.Name,
    path: ComparedPath = "/",
    since: Since = "",
    patch: Patch = False,
    text: Text = False,
    tar: Tar = False,
    with_ignored: WithIgnored = False,
) -> None:
    """List the paths that a sandbox has added (A), changed (C) and deleted (D) since its start.

    Its node compares the files, so no program in the sandbox can hide a change. Timestamps and
    volumes are not compared. A virtual machine reports its own files, so its root can lie.
    """
    write_diff(
        settings, {"sandbox": name, "since": since, "path": path}, patch, text, tar, with_ignored
    )


def write_diff(
    settings: Settings,
    given: dict[str, str],
    patch: bool,
    text: bool,
    tar: bool,
    with_ignored: bool,
) -> None:
    """Write the changes as a list, a patch or an archive. `given` has the request's fields."""
    fields: dict[str, Any] = {key: check_text(key, value) for key, value in given.items()}
    if tar and (patch or text):
        raise typer.BadParameter("use either --tar or a patch")
    if tar and sys.stdout.isatty():
        raise typer.BadParameter("--tar writes an archive to a terminal: add > FILE or | tar x")
    with Client(settings.client_config()) as client, _suggesting_since(given["path"]):
        if patch or text or tar:
            request = pb.ReadChangesRequest(**fields, format=pb.CHANGES_FORMAT_TAR)
            if not tar:
                request.with_ignored = with_ignored
                request.format = (
                    pb.CHANGES_FORMAT_PATCH_AS_TEXT if text else pb.CHANGES_FORMAT_PATCH
                )
            write_parts(read_changes(client.connection, request))
            return
        with spinner("comparing the files"):
            changes = client.run(list_changes, pb.ListChangesRequest(**fields)).changes
    if settings.format is Format.TABLE:
        write_lines(map(_line, changes))
    else:
        write_each(settings.format, changes, (each.path for each in changes))


@contextmanager
def _suggesting_since(path: str) -> Iterator[None]:
    """Add a hint about --since if a missing path may be the name of a snapshot."""
    try:
        yield
    except NotFoundError as error:
        if error.reason != "FILE_NOT_FOUND" or "/" in path:
            raise
        text = f"{error.message}; to compare with a snapshot, write --since before its name"
        raise NotFoundError(text, reason=error.reason) from None


def _line(change: pb.Change) -> str:
    slash = "/" if change.file_type == FILE_TYPE_DIRECTORY and change.path != "/" else ""
    return f"{LETTERS.get(change.type, 'C')} {change.path}{slash}"


def write_parts(responses: AsyncIterator[Any]) -> None:
    """Write the data of responses to standard output. A terminal gets no control characters."""
    parts: Iterator[bytes] = (response.data for response in iterate(responses))
    if sys.stdout.isatty():
        texts = codecs.iterdecode(parts, "utf-8", "backslashreplace")
        parts = (escape_controls(text, "\t\n").encode() for text in texts)
    for part in parts:
        write_all(1, part)
