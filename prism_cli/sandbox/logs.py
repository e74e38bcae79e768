"""`prismctl logs`."""

import codecs
from collections.abc import Iterable
from copy import copy
from datetime import datetime
from typing import Annotated

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.command import command
from prism_cli.completion import complete_exec
from prism_cli.sandbox.options import Name
from prism_cli.settings import Format, Settings
from prism_cli.terminal.output import as_data, write_all, write_record
from prism_cli.terminal.quantities import parse_since
from prism_client.aio.streams.logs import stream_logs
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate


@command(
    "logs",
    examples=[
        "prismctl logs web",
        "prismctl logs -f web --tail 20",
        "prismctl logs web --since 10m",
        "prismctl logs web --since 2025-01-31T12:00:00Z",
        "prismctl logs web --timestamps",
        "prismctl logs web -f --exec main",
        "prismctl -o json logs web | jq -r .data",
    ],
)
def logs(
    settings: Settings,
    name: Name,
    follow: Annotated[
        bool,
        typer.Option("--follow", "-f", help="Continue to show new output until the sandbox ends."),
    ] = False,
    tail: Annotated[
        int | None,
        typer.Option(
            "--tail",
            "-n",
            metavar="N",
            min=0,
            max=2**63 - 1,
            help="Begin with the last N lines. With 0 and -f, show only new output.  "
            "[default: all]",
        ),
    ] = None,
    since: Annotated[
        datetime | None,
        typer.Option(
            "--since",
            metavar="TIME",
            parser=parse_since,
            help="Show only output since an age, such as 10m, or since 2025-01-31T12:00:00Z.",
        ),
    ] = None,
    timestamps: Annotated[
        bool, typer.Option("--timestamps", "-t", help="Print the time (UTC) before each line.")
    ] = False,
    exec_id: Annotated[
        str,
        typer.Option(
            "--exec",
            metavar="EXEC_ID",
            help="Show only the output of this command; `main` is the image's own command.",
            autocompletion=complete_exec,
        ),
    ] = "",
) -> None:
    """Show the output of all commands in a sandbox.

    Standard output and standard error of the commands go to the same streams of prismctl. With -o
    json or yaml, each piece of output is a record with its exec, stream, time and data.
    """
    request = sandbox_pb2.StreamLogsRequest(
        sandbox=name, follow=follow, exec_id=exec_id, tail_lines=tail
    )
    if since is not None:
        request.since.FromDatetime(since)
    with Client(settings.client_config()) as client:
        pieces = iterate(stream_logs(client.connection, request))
        if settings.format in (Format.JSON, Format.YAML):
            _write_records(settings.format, pieces)
            return
        timestamper = Timestamper() if timestamps else None
        for piece in pieces:
            _write(timestamper, piece)


def _write(timestamper: "Timestamper | None", piece: sandbox_pb2.StreamLogsResponse) -> None:
    """Write a piece of output unchanged, to the same stream as the command did."""
    data = piece.data if timestamper is None else timestamper.add_times(piece)
    write_all(2 if piece.stream == sandbox_pb2.OUTPUT_STREAM_STDERR else 1, data)


def _write_records(output: Format, pieces: Iterable[sandbox_pb2.StreamLogsResponse]) -> None:
    """Write each piece as a record. A split UTF-8 character goes into its stream's next record."""
    incomplete: dict[tuple[str, int], sandbox_pb2.StreamLogsResponse] = {}
    for piece in pieces:
        key = (piece.exec_id, piece.stream)
        data = incomplete.pop(key).data + piece.data if key in incomplete else piece.data
        text, length = codecs.utf_8_decode(data, "replace", False)
        if text:
            write_record(output, {**as_data(piece), "data": text}, piece.exec_id)
        if rest := data[length:]:
            incomplete[key] = copy(piece)
            incomplete[key].data = rest
    for piece in incomplete.values():
        write_record(output, piece, piece.exec_id)


class Timestamper:
    """Adds the time to the beginning of each line, and separates the lines of different execs."""

    def __init__(self) -> None:
        #: For each stream whose last line is incomplete, the id of the exec that wrote the line.
        self._incomplete: dict[int, str] = {}

    def add_times(self, piece: sandbox_pb2.StreamLogsResponse) -> bytes:
        """Return the data of a piece with times, and with a newline before it if needed."""
        if not piece.data:
            return b""
        unfinished = self._incomplete.pop(piece.stream, "")
        continues_line = unfinished == piece.exec_id
        time = b"" if continues_line else self._time(piece)
        *lines, rest = piece.data.split(b"\n")
        if rest:
            self._incomplete[piece.stream] = piece.exec_id
            lines.append(rest)
        text = (b"\n" + self._time(piece)).join(lines) + (b"" if rest else b"\n")
        return (b"\n" if unfinished and not continues_line else b"") + time + text

    @staticmethod
    def _time(piece: sandbox_pb2.StreamLogsResponse) -> bytes:
        time = piece.time.ToDatetime()
        return f"{time:%Y-%m-%dT%H:%M:%S.%f}Z ".encode()
