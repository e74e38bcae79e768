"""`prismctl history export`: reads many histories at once, and writes them in order."""

import asyncio
import json
from collections import deque
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from enum import StrEnum
from itertools import chain, islice
from pathlib import Path
from typing import Annotated, Final, NamedTuple

import typer
from prism.history.v1 import history_pb2 as pb

from prism_cli.command import command, enter_region
from prism_cli.files import errors_of
from prism_cli.history.search import Changed, Filter, Limit, OrderBy, Search
from prism_cli.history.tables import EPISODES, STEPS, TABLES, JsonTable, ParquetTable, row_of
from prism_cli.sandbox import options
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import CliError, print_message
from prism_cli.terminal.output import spinner, write_record
from prism_client.aio.connection import Connection
from prism_client.aio.operations.histories import get_history, list_steps
from prism_client.errors import UnreachableError
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate
from prism_contract.errors import PrismError, UnauthenticatedError

#: Histories that are read at the same time. Each has one page of up to 4 MiB in memory.
_READERS: Final = 16
#: The columns of an episode that each of its lines on standard output repeats.
_IN_EACH_LINE: Final = (
    "sandbox_id",
    "sandbox_name",
    "labels",
    "scores",
    "metadata",
    "recoveries",
    "noticed_recoveries",
    "resumed_recoveries",
)


class FileFormat(StrEnum):
    """The format of the tables in a directory."""

    PARQUET = "parquet"
    JSONL = "jsonl"


class _Page(NamedTuple):
    """Some steps of a history. With the last page, the history's `warning` says what is missing."""

    history: pb.History
    steps: Sequence[pb.Step]
    is_last: bool


@command(
    "export",
    examples=[
        "prismctl history export --label run=7 --format parquet run-7/",
        "prismctl history export --filter 'scores.reward = 1' --format jsonl solved/",
        "prismctl history export rollout-7 > rollout-7.jsonl",
    ],
)
def export(
    settings: Settings,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]... [DIRECTORY]",
            help="Names or ids of sandboxes. With --format, a new or empty directory follows.",
        ),
    ] = None,
    file_format: Annotated[
        FileFormat | None,
        typer.Option("--format", help="Write the tables episodes, steps and changes to DIRECTORY."),
    ] = None,
    label: options.Selector = None,
    condition: Filter = "",
    changed: Changed = "",
    order_by: OrderBy = "",
    limit: Limit = None,
) -> None:
    """Write histories as Parquet or JSON Lines, with typed columns.

    Without --format, each step is a line of JSON on standard output, with its changed paths, and
    with the labels, scores and metadata of its history. If something cannot be read, the command
    writes the rest, says what is missing, and exits with status 1.
    """
    names = [*(words or ())]
    search = Search(label, condition, changed, order_by)
    if file_format and not names:
        raise typer.BadParameter("needs a directory, such as run-7/", param_hint="'--format'")
    directory = Path(names.pop()) if file_format else None
    has_options = bool(search.selects or order_by or limit)
    if not names and not has_options:
        raise typer.BadParameter(
            "give names of sandboxes, or options such as --label; for all: --order-by create_time"
        )
    if names and has_options:
        raise typer.BadParameter(
            "give either names of sandboxes, or options such as --label; a directory needs --format"
        )
    given = {"names": names}
    settings = enter_region(settings, given)
    with Client(settings.client_config()) as client:
        reader = _Reader(client.connection, given["names"], search, limit)
        with closing(reader.pages()) as pages:
            if directory is None:
                _write_lines(pages)
            else:
                kind = ParquetTable if file_format is FileFormat.PARQUET else JsonTable
                try:
                    _write_directory(pages, reader, directory, kind)
                except OSError as error:
                    raise CliError(f"cannot write {directory}: {error}") from None
    if reader.problems:
        raise CliError(f"the export is incomplete: {'; '.join(reader.problems)}")


class _Reader:
    """Reads the histories with some names, or else those of a search."""

    def __init__(
        self, connection: Connection, names: Sequence[str], search: Search, limit: int | None
    ) -> None:
        self._connection = connection
        self._names = names
        self._search = search
        self._limit = limit
        self._incomplete_count = 0
        self._example = ""

    @property
    def total(self) -> int:
        """The expected number of histories."""
        found = self._search.total_size
        return len(self._names) or min(found, self._limit or found)

    @property
    def problems(self) -> list[str]:
        """What is missing in the pages so far."""
        text = f"data of {self._incomplete_count:,} of the episodes is missing, such as "
        return [*filter(None, (self._search.warning, self._example and text + self._example))]

    def pages(self) -> Generator[_Page, None, None]:
        """Yield the pages of one history after the other."""
        yield from iterate(self._read_all())

    async def _histories(self) -> AsyncIterator[pb.History]:
        seen_ids = set()
        for name in self._names:
            try:
                history = await get_history(self._connection, name)
            except (UnreachableError, UnauthenticatedError):
                raise
            except PrismError as error:
                if len(self._names) == 1:
                    raise
                self._record_incomplete(name, error.message)
                continue
            if history.sandbox_id not in seen_ids:
                seen_ids.add(history.sandbox_id)
                yield history
        if not self._names:
            async for page in self._search.pages(self._connection, self._limit):
                for history in page:
                    yield history

    async def _read_all(self) -> AsyncIterator[_Page]:
        reads = deque[tuple[AsyncIterator[_Page], asyncio.Future[_Page]]]()
        histories = self._histories()
        try:
            while True:
                while len(reads) < _READERS and (history := await anext(histories, None)):
                    reads.append(_read_ahead(self._read(history)))
                if not reads:
                    return
                pages, read = reads.popleft()
                if (page := await read).is_last:
                    await anext(pages, None)
                else:
                    reads.appendleft(_read_ahead(pages))
                yield page
        finally:
            for _, read in reads:
                read.cancel()
            await asyncio.gather(*(read for _, read in reads), return_exceptions=True)

    async def _read(self, history: pb.History) -> AsyncIterator[_Page]:
        request = pb.ListStepsRequest(sandbox=history.sandbox_id, all_paths=True)
        last_steps: Sequence[pb.Step] = ()
        try:
            async for page in list_steps(self._connection, request):
                history.warning = history.warning or page.warning or _missing_paths(page.steps)
                if page.next_page_token:
                    yield _Page(history, page.steps, is_last=False)
                else:
                    last_steps = page.steps
        except (UnreachableError, UnauthenticatedError):
            raise
        # Continue, because the other histories may be on reachable nodes.
        except PrismError as error:
            history.warning = error.message
        if history.warning:
            self._record_incomplete(history.sandbox_name, history.warning)
        yield _Page(history, last_steps, is_last=True)

    def _record_incomplete(self, name: str, reason: str) -> None:
        self._incomplete_count += 1
        self._example = self._example or f"{name}: {reason}"


def _read_ahead(pages: AsyncIterator[_Page]) -> tuple[AsyncIterator[_Page], asyncio.Future[_Page]]:
    # A TaskGroup cannot span the yields of a generator, so `_read_all` cancels these tasks itself.
    return pages, asyncio.ensure_future(anext(pages))  # noqa: TID251


def _missing_paths(steps: Iterable[pb.Step]) -> str:
    for step in steps:
        if (listed := len(step.changed_paths)) < step.changed_count:
            return f"step {step.number} lists {listed:,} of {step.changed_count:,} changed paths"
    return ""


def _write_lines(pages: Iterator[_Page]) -> None:
    for history, steps, _ in pages:
        episode = row_of(history, {name: EPISODES[name] for name in _IN_EACH_LINE})
        for step in steps:
            row = episode | row_of(step, STEPS) | {"changed_paths": [*step.changed_paths]}
            write_record(Format.JSON, row, "")


def _write_directory(
    pages: Iterator[_Page], reader: _Reader, directory: Path, kind: type[JsonTable]
) -> None:
    with errors_of(directory, "DIRECTORY"):
        if directory.exists() and any(directory.iterdir()):
            raise CliError(f"{directory} is not empty: remove it, or name another directory")
    with spinner("searching") as show, ExitStack() as stack:
        # Read first, so that a mistake in the filter leaves no files.
        first = [*islice(pages, 1)]
        directory.mkdir(parents=True, exist_ok=True)
        tables = {name: stack.enter_context(closing(kind(directory / name))) for name in TABLES}
        for history, steps, is_last in chain(first, pages):
            key = {"sandbox_id": history.sandbox_id}
            for step in steps:
                tables["steps"].add(key | row_of(step, STEPS))
                for path in step.changed_paths:
                    tables["changes"].add({**key, "step": step.number, "path": path})
            if is_last:
                tables["episodes"].add(row_of(history, EPISODES))
                show(f"{tables['episodes'].rows:,} of {reader.total:,} episodes")
        for table in tables.values():
            table.finish()
    rows = {name: table.rows for name, table in tables.items()}
    summary = {"is_complete": not reader.problems, "problems": reader.problems, "rows": rows}
    (directory / "export.json").write_text(json.dumps(summary, indent=2) + "\n")
    counts = ", ".join(f"{count:,} {name}" for name, count in rows.items())
    print_message(f"wrote {counts} to {directory}")
