"""Shows the progress of long work: a bar on a terminal, otherwise a line every few seconds."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Literal, Protocol

from prism_cli.terminal.errors import printable
from prism_cli.terminal.output import can_redraw, console
from prism_cli.terminal.quantities import format_bytes

Unit = Literal["items", "bytes"]


class Advance(Protocol):
    """Adds to the progress; `total` sets the total if it was not known before."""

    def __call__(self, count: int, total: int | None = None, /) -> None:
        """Add `count` items or bytes."""


#: Time between two lines, if standard error is not a terminal.
_LINE_INTERVAL_S: Final = 5.0


@contextmanager
def progress(what: str, total: int | None, unit: Unit = "items") -> Iterator[Advance]:
    """Show progress on standard error while the block runs; yield the function that adds to it.

    Args:
        what: Title, such as "creating sandboxes".
        total: The number of items or bytes; None if it is not known.
        unit: What is counted.
    """
    if can_redraw(sys.stderr):
        with _bar(what, total, unit) as advance:
            yield advance
        return
    yield _Lines(what, total, unit).advance


@contextmanager
def _bar(what: str, total: int | None, unit: Unit) -> Iterator[Advance]:
    from rich.progress import (
        BarColumn,
        DownloadColumn,
        MofNCompleteColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
        TransferSpeedColumn,
    )

    columns = [TextColumn("{task.description}", markup=False), BarColumn()]
    counted = (
        [MofNCompleteColumn()] if unit == "items" else [DownloadColumn(True), TransferSpeedColumn()]
    )
    bar = Progress(
        *columns, *counted, TimeRemainingColumn(), console=console(stderr=True), transient=True
    )
    with bar:
        task = bar.add_task(printable(what), total=total)
        yield lambda count, total=None: bar.update(task, advance=count, total=total)


class _Lines:
    """Writes progress as lines to standard error."""

    def __init__(self, what: str, total: int | None, unit: Unit) -> None:
        self._what = what
        self._total = total
        self._show = str if unit == "items" else format_bytes
        self._done = 0
        self._last_line_s = time.monotonic()

    def advance(self, count: int, total: int | None = None, /) -> None:
        """Add to the progress, and write a line if the last one is old."""
        self._done += count
        self._total = total or self._total
        now = time.monotonic()
        if now - self._last_line_s < _LINE_INTERVAL_S:
            return
        self._last_line_s = now
        of = "" if self._total is None else f" of {self._show(self._total)}"
        sys.stderr.write(f"{printable(self._what)}: {self._show(self._done)}{of}\n")
        sys.stderr.flush()
