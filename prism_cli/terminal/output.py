"""Writes results to standard output as a table, JSON, YAML or names.

The library rich is loaded only if the output is a terminal.
"""

import codecs
import json
import os
import re
import select
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TextIO

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from prism_cli.settings import Format
from prism_cli.terminal.errors import printable
from prism_cli.terminal.quantities import format_duration
from prism_client.enums import enum_name
from prism_contract.numerals import is_integer, parse_integer

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

#: Control characters that JSON allows in texts, but some terminals execute.
_CONTROLS: Final = re.compile("[\x7f-\x9f]")
#: Spaces between two columns of a table.
_GAP: Final = 2
_STYLES: Final = {
    "READY": "green",
    "OK": "green",
    "LEADER": "green",
    "running": "green",
    "PENDING": "yellow",
    "SCHEDULED": "yellow",
    "STARTING": "yellow",
    "QUEUED": "yellow",
    "STOPPING": "yellow",
    "DELETING": "yellow",
    "SUSPECT": "yellow",
    "WARNING": "yellow",
    "STOPPED": "dim",
    "SAVED": "dim",
    "DELETED": "dim",
    "FAILED": "red",
    "GAP": "red",
    "LOST": "red",
    "REFUSED": "red",
    "CRITICAL": "red",
    "UNREACHABLE": "red",
}


class Column(NamedTuple):
    """One column of a table, or one line of a single result.

    Attributes:
        title: The title.
        value: Returns the text for an item.
        is_minor: Whether a narrow terminal leaves the column out.
    """

    title: str
    value: Callable[[Any], str]
    is_minor: bool = False


# ── Values ───────────────────────────────────────────────────────────────────────────────────────


def message_to_dict(message: Message) -> dict[str, Any]:
    """Return a message as data for JSON and YAML.

    The keys are the field names of the proto, and all fields are present. A message or an
    optional field that is not set is None. Unlike in protobuf's own JSON, 64-bit integers are
    numbers, and enum values have no prefix (READY).
    """
    return {field.name: _field(message, field) for field in message.DESCRIPTOR.fields}


def _field(message: Message, field: Any) -> Any:
    value = getattr(message, field.name)
    kind = field.message_type
    if kind is not None and kind.GetOptions().map_entry:
        return {str(key): value[key] for key in sorted(value)}
    if field.is_repeated:
        return [_scalar(item, field) for item in value]
    if (kind is not None or _is_nullable(field)) and not message.HasField(field.name):
        return None
    return _scalar(value, field)


def _is_nullable(field: Any) -> bool:
    """Return whether a field is declared `optional`, so that "not set" differs from 0.

    In a quota, both mean that there is no limit.
    """
    is_optional = getattr(field.containing_oneof, "name", "") == f"_{field.name}"
    return is_optional and field.containing_type.name != "Quota"


def _scalar(value: Any, field: Any) -> Any:
    if isinstance(value, Timestamp | Duration):
        return value.ToJsonString()
    if isinstance(value, Message):
        return message_to_dict(value)
    if field.enum_type is not None:
        return enum_name(field.enum_type, value)
    return value.decode("utf-8", "replace") if isinstance(value, bytes) else value


def format_age(timestamp: Timestamp) -> str:
    """Return the time that has passed since a timestamp, such as 3m; `-` if it is not set."""
    if not timestamp.seconds and not timestamp.nanos:
        return "-"
    seconds = (datetime.now(UTC) - timestamp.ToDatetime(UTC)).total_seconds()
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * length or (unit == "m" and seconds >= length):
            return f"{int(seconds // length)}{unit}"
    return f"{max(0, int(seconds))}s"


def format_time(timestamp: Timestamp) -> str:
    """Return a timestamp in local time with its distance from now, such as `… (3m ago)`."""
    if not timestamp.seconds and not timestamp.nanos:
        return "-"
    local = timestamp.ToDatetime(UTC).astimezone()
    seconds = (datetime.now(UTC) - timestamp.ToDatetime(UTC)).total_seconds()
    ago = f"in {format_duration(-seconds)}" if seconds < 0 else f"{format_age(timestamp)} ago"
    return f"{local:%Y-%m-%d %H:%M:%S} ({ago})"


# ── Writing ──────────────────────────────────────────────────────────────────────────────────────


def write_list(
    output: Format,
    items: Sequence[Any],
    columns: Sequence[Column],
    name: Callable[[Any], str],
    empty: str = "",
    *,
    by_name: bool = False,
) -> None:
    """Write a list of results.

    Args:
        output: The output format.
        items: Messages or data. JSON and YAML get a list, even an empty one.
        columns: The columns of a table.
        name: Returns the name of an item, for the format NAME.
        empty: Printed to standard error if a terminal would show an empty table.
        by_name: Whether to sort the items by name.
    """
    if by_name:
        items = sorted(items, key=lambda item: name_order(name(item)))
    if output is Format.TABLE:
        write_table(items, columns)
        if not items and empty and sys.stdout.isatty():
            sys.stderr.write(f"{empty}\n")
    elif output is Format.NAME:
        write_lines(name(item) for item in items)
    else:
        write_data(output, [as_data(item) for item in items])


def write_pages(output: Format, pages: Iterable[Sequence[Any]], name: Callable[[Any], str]) -> None:
    """Write the same JSON, YAML or names as `write_list`, with only one page in memory."""
    is_empty = True
    for page in filter(None, pages):
        if output is Format.JSON:
            items = _as_json([*map(as_data, page)], indent=2).removeprefix("[").removesuffix("\n]")
            sys.stdout.write(("[" if is_empty else ",") + items)
        else:
            write_list(output, page, (), name)
        is_empty = False
    if is_empty:
        write_list(output, [], (), name)
    elif output is Format.JSON:
        sys.stdout.write("\n]\n")
    sys.stdout.flush()


def name_order(name: str) -> list[tuple[int, str]]:
    """Return a key for natural sort order: `w-2` before `w-10`."""
    parts = re.split(r"(\d+)", name, flags=re.ASCII)
    return [(parse_integer(part), part) if is_integer(part) else (-1, part) for part in parts]


def write_one(output: Format, item: Any, name: str, columns: Sequence[Column]) -> None:
    """Write one result; the format TABLE has a line for each column."""
    write_details(output, item, name, [(column.title, column.value(item)) for column in columns])


def write_details(output: Format, item: Any, name: str, lines: Sequence[tuple[str, str]]) -> None:
    """Write one result; the format TABLE shows `lines`, which are pairs of title and value."""
    if output is Format.TABLE:
        write_fields(lines)
    else:
        write_change(output, item, name)


def titled_lines(title: str, texts: Iterable[str]) -> list[tuple[str, str]]:
    """Return lines for `write_details`, of which only the first has the title."""
    return [("" if number else title, text) for number, text in enumerate(texts)]


def write_change(output: Format, item: Any, name: str) -> None:
    """Write the result of a change; the format TABLE has only the name, which scripts can use."""
    if output in (Format.TABLE, Format.NAME):
        write_lines([name])
    else:
        write_data(output, as_data(item))


def write_unless_table(output: Format, item: Any, name: str) -> None:
    """Write the result of a command that has nothing to show in the format TABLE."""
    if output is not Format.TABLE:
        write_change(output, item, name)


def write_each(output: Format, items: Iterable[Any], names: Iterable[str]) -> None:
    """Write the results of several changes: their names, or one list in JSON and YAML."""
    if output in (Format.TABLE, Format.NAME):
        write_lines(names)
    else:
        write_data(output, [as_data(item) for item in items])


def write_removed(output: Format, names: Sequence[str]) -> None:
    """Write the names of removed objects. JSON and YAML get a list, as for sandboxes."""
    write_each(output, ({"name": name} for name in names), names)


def as_data(item: Any) -> Any:
    """Return a message, or an object with `as_data`, as data for JSON and YAML."""
    if isinstance(item, Message):
        return message_to_dict(item)
    return item.as_data() if hasattr(item, "as_data") else item


def _is_unicode() -> bool:
    """Return whether standard output can encode all characters. If not, they are escaped."""
    return codecs.lookup(sys.stdout.encoding).name == "utf-8"


def _as_json(data: Any, indent: int | None = None) -> str:
    """Return JSON with all control characters escaped."""
    text = json.dumps(data, indent=indent, ensure_ascii=not _is_unicode())
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def write_data(output: Format, data: Any) -> None:
    """Write data as JSON or YAML."""
    if output is Format.YAML:
        import yaml

        yaml.safe_dump(data, sys.stdout, sort_keys=False, allow_unicode=_is_unicode())
    else:
        sys.stdout.write(_as_json(data, indent=2) + "\n")


def write_record(output: Format, item: Any, name: str) -> None:
    """Write one result of a stream: a line of JSON, a YAML document, or a name."""
    if output is Format.NAME:
        write_lines([name])
    elif output is Format.JSON:
        sys.stdout.write(_as_json(as_data(item)) + "\n")
    else:
        sys.stdout.write("---\n")
        write_data(output, as_data(item))
    sys.stdout.flush()


def write_lines(lines: Iterable[str]) -> None:
    """Write lines, with control characters escaped."""
    for line in lines:
        sys.stdout.write(printable(line) + "\n")


def write_all(descriptor: int, data: bytes) -> None:
    """Write bytes to standard output (1) or standard error (2), without a buffer."""
    view = memoryview(data)
    while view:
        try:
            view = view[os.write(descriptor, view) :]
        except BlockingIOError:  # the other end of the pipe made it non-blocking
            select.select([], [descriptor], [])


def write_fields(fields: Sequence[tuple[str, str]]) -> None:
    """Write aligned lines of the form `title: value`. An empty title continues a list."""
    sys.stdout.writelines(_field_lines(fields))


def _field_lines(fields: Sequence[tuple[str, str]]) -> Iterator[str]:
    width = max((len(title) for title, _ in fields), default=0) + 1
    has_colors = sys.stdout.isatty() and not are_colors_disabled()
    for title, value in fields:
        label = f"{printable(title)}:" if title else ""
        text = printable(value)
        first, _, rest = text.partition(" ")
        if has_colors and (style := _STYLES.get(first.rstrip(":,"))):
            text = f"{_ansi(style)}{first}\x1b[0m {rest}"
        yield f"{label:<{width}} {text}".rstrip() + "\n"


def _ansi(style: str) -> str:
    return {"green": "\x1b[32m", "yellow": "\x1b[33m", "red": "\x1b[31m", "dim": "\x1b[2m"}[style]


def are_colors_disabled() -> bool:
    """Return whether the environment disables colors."""
    return bool(os.environ.get("NO_COLOR")) or _is_dumb()


def can_redraw(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that can replace lines, as a live view needs."""
    return stream.isatty() and not _is_dumb()


def _is_dumb() -> bool:
    """Return whether the terminal has no control sequences. rich has the same list."""
    return os.environ.get("TERM", "").lower() in ("dumb", "unknown")


def write_table(items: Sequence[Any], columns: Sequence[Column]) -> None:
    """Write a table. On a terminal, it has colors and is fitted to the terminal's width."""
    if sys.stdout.isatty():
        if items:
            console().print(rich_table(items, columns))
        return
    for line in table_lines(table_rows(items, columns), [printable(it.title) for it in columns]):
        sys.stdout.write(f"{line}\n")


def table_rows(items: Iterable[Any], columns: Sequence[Column]) -> list[list[str]]:
    """Return the texts of a table, one list for each item."""
    return [[printable(column.value(item)) or "-" for column in columns] for item in items]


def table_lines(rows: Sequence[Sequence[str]], titles: Sequence[str]) -> Iterator[str]:
    """Yield the lines of a table without colors."""
    widths = [max(map(len, cells)) for cells in zip(titles, *rows, strict=True)]
    for row in (titles, *rows):
        yield "  ".join(
            f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True)
        ).rstrip()


def rich_table(items: Iterable[Any], columns: Sequence[Column]) -> "Table":
    """Return a table with colors, which fits into the terminal if possible."""
    from rich.table import Table
    from rich.text import Text

    rows = table_rows(items, columns)
    shown = _columns_that_fit(rows, columns, console().width)
    table = Table(box=None, pad_edge=False, header_style="bold", padding=(0, _GAP, 0, 0))
    for position in shown:
        # Long texts continue on the next line, but words stay whole.
        has_text = any(" " in row[position] for row in rows) and position == shown[-1]
        table.add_column(
            printable(columns[position].title),
            no_wrap=not has_text,
            overflow="ellipsis" if position else "fold",
        )
    for row in rows:
        cells = [row[position] for position in shown]
        table.add_row(*(Text(cell, style=_STYLES.get(cell, "")) for cell in cells))
    return table


def _columns_that_fit(
    rows: Sequence[Sequence[str]], columns: Sequence[Column], width: int
) -> list[int]:
    """Return the positions of the columns to show.

    If not all columns fit, the empty columns are left out first, and then the minor columns.
    """
    shown = list(range(len(columns)))
    widths = [
        max(len(column.title), *(len(row[position]) for row in rows), 0)
        for position, column in enumerate(columns)
    ]
    empty = [position for position in shown if all(row[position] == "-" for row in rows)]
    minor = [position for position in shown if columns[position].is_minor]
    for position in (*reversed(empty), *reversed(minor)):
        if sum(widths[each] + _GAP for each in shown) - _GAP <= width:
            break
        if position in shown and position:
            shown.remove(position)
    return shown


def console(stderr: bool = False) -> "Console":
    """Return a console of rich, which respects NO_COLOR and TERM."""
    from rich.console import Console

    return Console(stderr=stderr, highlight=False, markup=False, emoji=False)


@contextmanager
def spinner(text: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner while the block runs, if standard error is a terminal.

    Yields:
        A function that changes the text.
    """
    if not can_redraw(sys.stderr):
        yield lambda _: None
        return
    from rich.text import Text

    with console(stderr=True).status(Text(printable(text))) as status:
        yield lambda new: status.update(Text(printable(new)))


def write_live_tables(
    output: Format,
    rounds: Iterable[Sequence[Any]],
    columns: Sequence[Column],
    name: Callable[[Any], str],
) -> None:
    """Write a series of measurement tables. On a terminal, each replaces the previous one."""
    if output is Format.TABLE and can_redraw(sys.stdout):
        from rich.live import Live

        with Live(console=console(), auto_refresh=False) as live:
            for items in rounds:
                live.update(rich_table(items, columns), refresh=True)
        return
    for items in rounds:
        if output is Format.TABLE:
            write_table(items, columns)
            sys.stdout.flush()
        else:
            for item in items:
                write_record(output, item, name(item))


def write_live_details(
    output: Format,
    rounds: Iterable[Sequence[Any]],
    lines: Callable[[Any], Sequence[tuple[str, str]]],
    name: Callable[[Any], str],
) -> None:
    """Write a series of results as `write_details` does. A round has one result, or none."""
    if output is Format.TABLE and can_redraw(sys.stdout):
        from rich.live import Live
        from rich.text import Text

        with Live(console=console(), auto_refresh=False) as live:
            for items in rounds:
                text = "".join(line for item in items for line in _field_lines(lines(item)))
                live.update(Text.from_ansi(text.rstrip()), refresh=True)
        return
    for items in rounds:
        for item in items:
            if output is Format.TABLE:
                write_fields([*lines(item), ("", "")])  # an empty line ends each round
                sys.stdout.flush()
            else:
                write_record(output, item, name(item))
