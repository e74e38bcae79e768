"""Draws a run as one page of SVG: its faults and alerts, and a plot for each series."""

from collections.abc import Iterator, Sequence
from html import escape
from typing import Final

from tests.soak.journal import Journal
from tests.soak.resources import TOLERANCES, Sample

#: The number of plots in a row.
_COLUMNS: Final = 4
#: The width of the cell of a plot. All lengths are in pixels.
_WIDTH: Final = 300
#: The height of a cell.
_HEIGHT: Final = 140
#: The height of a line of text.
_LINE: Final = 16
#: The width of the page.
_PAGE: Final = _COLUMNS * _WIDTH
#: The width of the curve in a cell.
_PLOT_WIDTH: Final = 235
#: The height of the curve.
_PLOT_HEIGHT: Final = 90
#: The room for the names of faults and alerts.
_NAMES_WIDTH: Final = 200
#: A curve leaves out samples beyond this number.
_POINTS_MAX: Final = 300
#: For curves and faults.
_BLUE: Final = "#2563eb"
#: For alerts.
_ORANGE: Final = "#d97706"
#: For limits.
_RED: Final = "#dc2626"
#: For backgrounds.
_GREY: Final = "#f1f5f9"
#: The series that have no limit.
_OTHER_SERIES: Final = (
    "honest: graded",
    "honest: restored",
    "honest: regraded",
    "honest: errors",
    "hostile: graded",
    "hostile: errors",
    "commands a second",
    "oldest certificate, s",
    "disk of this machine, MiB",
)


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{escape(text)}</text>'


def _box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height}" fill="{colour}"/>'


def _plot(name: str, samples: Sequence[Sample], limit: float, end_s: float) -> Iterator[str]:
    values = [(it["time_s"], it[name]) for it in samples if name in it]
    values = values[:: 1 + len(values) // _POINTS_MAX]
    top = max(1, limit, *(value for _, value in values))
    points = " ".join(
        f"{_PLOT_WIDTH * at_s / end_s:.1f},{_PLOT_HEIGHT * (1 - value / top):.0f}"
        for at_s, value in values
    )
    yield _box(0, 0, _PLOT_WIDTH, _PLOT_HEIGHT, _GREY)
    yield _text(0, -6, name) + _text(-4, 10, f"{top:,.0f}", "end")
    yield _text(-4, _PLOT_HEIGHT, "0", "end")
    yield _text(_PLOT_WIDTH, _PLOT_HEIGHT + 13, f"{end_s / 60:.0f} min", "end")
    yield f'<polyline points="{points}" fill="none" stroke="{_BLUE}"/>'
    if limit:
        yield _box(0, _PLOT_HEIGHT * (1 - limit / top), _PLOT_WIDTH, 1, _RED)


def draw(lines: Sequence[str], journal: Journal, samples: Sequence[Sample], limits: Sample) -> str:
    """Return the page, which begins with some lines of text."""
    legend = "Blue bars: faults. Orange bars: alerts. Red lines: limits for a calm period's median."
    parts = []
    y = _LINE // 2
    end_s = journal.now_s
    for line in (*lines, legend, ""):
        y += _LINE
        parts.append(_text(15, y, line[:180]))
    scale = (_PAGE - _NAMES_WIDTH - 15) / end_s
    for is_alert, name in sorted({(it.name.startswith("Prism"), it.name) for it in journal.spans}):
        parts += _text(15, y + 10, name), _box(_NAMES_WIDTH, y, scale * end_s, 12, _GREY)
        for span in (it for it in journal.spans if it.name == name):
            x = scale * span.begin_s
            width = scale * ((span.end_s or end_s) - span.begin_s)
            parts.append(_box(_NAMES_WIDTH + x, y, width + 1, 12, _ORANGE if is_alert else _BLUE))
        y += _LINE
    names = [name for name in (*_OTHER_SERIES, *TOLERANCES) if any(name in it for it in samples)]
    row = 0
    for index, name in enumerate(names):
        row, column = divmod(index, _COLUMNS)
        parts.append(f'<g transform="translate({50 + column * _WIDTH} {y + 35 + row * _HEIGHT})">')
        parts += *_plot(name, samples, limits.get(name, 0), end_s), "</g>"
    height = y + 10 + (row + 1) * _HEIGHT
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_PAGE} {height}"'
    font = 'font-family="sans-serif" font-size="12">'
    return "\n".join((head, font, _box(0, 0, _PAGE, height, "white"), *parts, "</svg>\n"))
