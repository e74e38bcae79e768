"""`prismctl cp`."""

import sys
from dataclasses import dataclass
from functools import partial
from typing import Annotated, Final

import typer

from prism_cli.command import command
from prism_cli.completion import complete_location
from prism_cli.option_kinds import size_option
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import EXIT_FAILED, print_failures, print_message
from prism_cli.terminal.output import write_all, write_data
from prism_cli.terminal.progress import progress
from prism_client.aio.copying import DOWNLOAD_LIMIT_BYTES, Copier, CopyResult, OnProgress
from prism_client.errors import ClientError, UnreachableError
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import PrismError


@dataclass(frozen=True, slots=True)
class Location:
    """The source or the destination of a copy.

    Attributes:
        sandbox: The name or id of a sandbox, or empty for this machine.
        path: The path. In a sandbox, a relative path begins in the working directory of commands.
            On this machine, `-` is standard input or output.
    """

    sandbox: str
    path: str


#: Standard input or output.
_STDIO: Final = Location("", "-")


def parse_location(text: str) -> Location:
    """Parse NAME:PATH, a path of this machine, or `-`."""
    name, colon, path = text.partition(":")
    if not colon or not name or "/" in name or name.startswith("."):
        return Location("", text)
    if sys.platform == "win32" and (len(name) == 1 or "\\" in name):  # such as C:\data
        return Location("", text)
    return Location(name, path or ".")


@command(
    "cp",
    examples=[
        "prismctl cp main.py web:",
        "prismctl cp main.py data.csv web:/tmp",
        "prismctl cp ./project web:/workspace/project",
        "prismctl cp web:/workspace/out ./results",
        "prismctl cp ./data/. web:/workspace/data",
        "prismctl cp web:/workspace/data other:/workspace",
        "tar c src | prismctl cp - web:/tmp",
        "prismctl cp web:/workspace - | gzip > workspace.tar.gz",
    ],
)
def cp(
    settings: Settings,
    sources: Annotated[
        list[str],
        typer.Argument(
            metavar="SRC...",
            help="What to copy: PATH, NAME:PATH, or - for a tar archive from standard input.",
            autocompletion=complete_location,
        ),
    ],
    destination: Annotated[
        str,
        typer.Argument(
            metavar="DST",
            help="Where to: NAME:PATH, PATH, or - for a tar archive to standard output.",
            autocompletion=complete_location,
        ),
    ],
    archive: Annotated[
        bool,
        typer.Option(
            "-a",
            "--archive",
            help="Keep the user and group ids of all files, set-user-id bits, ACLs and file "
            "capabilities.",
        ),
    ] = False,
    limit_bytes: Annotated[
        int | None,
        size_option(
            "--limit",
            "Largest size of each SRC that is copied to a path on this machine. Holes count, and "
            "each file counts as at least 4Ki.  [default: 1Gi]",
        ),
    ] = None,
) -> None:
    """Copy files and directories into a sandbox, out of a sandbox, or between two sandboxes.

    Write NAME:PATH for a path in the sandbox NAME. A relative PATH starts in the working directory
    of the image, or in /workspace without an image. For a path on this machine that has a colon,
    write ./a:b. On Windows, one letter before a colon is a drive.

    If DST is a directory, SRC is copied into it. Otherwise SRC is copied as DST, and the parent
    directory must exist. With several SRC, DST must be a directory. If SRC ends with /. only the
    contents of the directory are copied.

    SRC can be in a stopped sandbox.

    Names, permissions, timestamps, symbolic links, hard links, holes in sparse files and the
    extended attributes user.* are kept. Without -a, the copies belong to the sandbox's user, or to
    you. Devices, pipes and sockets are left out.

    A file appears when it is complete. If some files cannot be copied, the errors are listed, the
    others are copied, and the exit status is 1.
    """
    source_locations = [parse_location(each) for each in sources]
    target = parse_location(destination)
    _check_locations(source_locations, target)
    is_stdout_used = target == _STDIO
    if is_stdout_used and sys.stdout.isatty():
        raise typer.BadParameter(
            "- writes a tar archive to standard output, which is a terminal: add > FILE or | tar x"
        )
    if limit_bytes is None:
        limit_bytes = DOWNLOAD_LIMIT_BYTES
    elif target.sandbox or is_stdout_used:
        raise typer.BadParameter("DST must be a path on this machine", param_hint="'--limit'")
    what = sources[0] if len(sources) == 1 else f"{len(sources)} sources"
    with progress(f"copying {what} to {destination}", None, "bytes") as advance:
        result = _copy_all(settings, source_locations, target, archive, limit_bytes, advance)
    _write_result(settings, result, is_stdout_used=is_stdout_used)


def _check_locations(sources: list[Location], destination: Location) -> None:
    """Check that a copy is possible, as far as its arguments tell.

    Raises:
        BadParameter: The copy is not possible.
    """
    if not destination.sandbox and not all(source.sandbox for source in sources):
        raise typer.BadParameter(
            "neither SRC nor DST is in a sandbox; write one of them as NAME:PATH, such as web:/tmp"
        )
    if any(not each.path for each in (*sources, destination)):
        raise typer.BadParameter("SRC or DST has an empty path")
    if len(sources) > 1 and _STDIO in (*sources, destination):
        raise typer.BadParameter("- is possible only with a single SRC")


def _copy_all(
    settings: Settings,
    sources: list[Location],
    destination: Location,
    keep_owners: bool,
    limit_bytes: int,
    on_progress: OnProgress,
) -> CopyResult:
    with Client(settings.client_config()) as client:
        copier = Copier(client.connection, run, on_progress, keep_owners=keep_owners)
        if len(sources) == 1:
            return _copy(copier, sources[0], destination, limit_bytes)
        copier.check_directory(destination.sandbox, destination.path)
        total = CopyResult()
        for source in sources:
            try:
                total.add(_copy(copier, source, destination, limit_bytes))
            except UnreachableError:
                raise
            except PrismError as error:  # the message names the source
                total.add(CopyResult(failed=1, failures=[("", error)]))
        return total


def _copy(copier: Copier, source: Location, destination: Location, limit_bytes: int) -> CopyResult:
    if source.sandbox and destination.sandbox:
        return copier.copy_between(
            source.sandbox, source.path, destination.sandbox, destination.path
        )
    if destination.sandbox:
        if source == _STDIO:
            return copier.upload_archive(0, destination.sandbox, destination.path)
        return copier.upload(source.path, destination.sandbox, destination.path)
    if destination == _STDIO:
        return copier.download_archive(source.sandbox, source.path, partial(write_all, 1))
    try:
        return copier.download(source.sandbox, source.path, destination.path, limit=limit_bytes)
    except ClientError as error:
        if error.reason != "FILE_TOO_LARGE":
            raise
        raise ClientError(f"{error.message}; raise --limit", reason=error.reason) from None


def _write_result(settings: Settings, result: CopyResult, *, is_stdout_used: bool) -> None:
    """Write numbers as JSON or YAML, warnings and errors. Exit with status 1 if there were errors.

    `is_stdout_used` says that an archive was written to standard output. Nothing else may be
    written there in that case.
    """
    if settings.format in (Format.JSON, Format.YAML) and not is_stdout_used:
        write_data(
            settings.format,
            {"files": result.files, "bytes": result.bytes, "failed": result.failed},
        )
    for path, warning in result.warnings:
        print_message(f"warning: {path}: {warning}")
    if result.failed:
        print_failures(settings, result.failures)
        raise typer.Exit(EXIT_FAILED)
