"""The commands of `prismctl recording`."""

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Annotated, Final

import typer

from prism_cli.calls import remove_each, run_once
from prism_cli.command import command
from prism_cli.files import errors_of
from prism_cli.image.copies import COPIES
from prism_cli.image.sharing import NewFile, receive_file
from prism_cli.not_recorded import check_recording, print_not_recorded
from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import Column, format_age, write_change, write_list
from prism_cli.terminal.progress import progress
from prism_cli.terminal.quantities import format_bytes
from prism_client.aio.operations.recordings import (
    delete_recording,
    export_recording,
    import_recording,
    list_recordings,
)
from prism_client.sync.client import Client

_Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the recording.")]

COLUMNS: Final = (
    Column("NAME", lambda recording: recording.name),
    Column("SIZE", lambda recording: format_bytes(recording.size_bytes)),
    COPIES,
    Column("UPDATED", lambda recording: format_age(recording.update_time)),
)


@command("ls", examples=["prismctl recording ls", "prismctl recording ls -o json"])
def ls(settings: Settings) -> None:
    """List the recordings with their sizes and copies."""
    recordings = run_once(settings, list_recordings)
    write_list(
        settings.format,
        recordings,
        COLUMNS,
        lambda recording: recording.name,
        empty="there are no recordings; to create one: prismctl create --allow-dns HOST "
        "--downloads record:NAME",
        by_name=True,
    )
    for each in recordings:
        if each.problem:
            print_message(f"recording {each.name}: {each.problem}")
        print_not_recorded(each)


@command("rm", examples=["prismctl recording rm suite-2026"])
def rm(
    settings: Settings,
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Names of recordings.")],
) -> None:
    """Remove recordings. Recordings that a sandbox uses are kept."""
    remove_each(settings, names, delete_recording)


@command("export", examples=["prismctl recording export suite-2026 suite-2026.tar"])
def export(settings: Settings, name: _Name, file: NewFile) -> None:
    """Write a recording into one file, for prismctl recording import."""
    receive_file(settings, name, file, lambda connection: export_recording(connection, name))
    with Client(settings.client_config()) as client:
        check_recording(client, f"record:{name}")


@command("import", examples=["prismctl recording import suite-2026.tar suite-2026"])
def import_(
    settings: Settings,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE", help="Output of prismctl recording export; - is standard input."
        ),
    ],
    name: _Name,
) -> None:
    """Create a recording from a file."""
    with ExitStack() as stack:
        source: IO[bytes] = sys.stdin.buffer
        if file != "-":
            with errors_of(Path(file), "FILE"):
                source = stack.enter_context(Path(file).open("rb"))
        client = stack.enter_context(Client(settings.client_config()))
        advance = stack.enter_context(progress(f"sending {name}", None, "bytes"))
        imported = client.run(import_recording, source, name, advance)
    write_change(settings.format, imported, imported.name)
    print_not_recorded(imported)
