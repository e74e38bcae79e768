"""Draws a Grafana dashboard with the data of a Prometheus server, without Grafana.

    pip install matplotlib
    python deploy/grafana/draw.py --prometheus http://localhost:9090 --minutes 30 dashboard.png

It knows the parts of Grafana that prism.json uses. A query that is invalid or has no data is an
error.
"""

import argparse
import io
import json
import math
import re
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.dates import DateFormatter
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, MultipleLocator
from PIL import Image

#: Inches of a column of Grafana's grid.
CELL_WIDTH = 0.5
#: Inches of a row of that grid.
CELL_HEIGHT = 0.34
#: Grafana divides the width of each dashboard into this many cells.
COLUMNS = 24
#: Values of a series.
STEPS = 250
#: Unit → its names, each with the smallest value that it is used for.
UNITS = {
    "none": [(1, "")],
    "percentunit": [(0.01, " %")],
    "s": [(1e-6, " µs"), (1e-3, " ms"), (1, " s"), (60, " min"), (3600, " hours")],
    "bytes": [(1, " B"), (2**10, " KiB"), (2**20, " MiB"), (2**30, " GiB"), (2**40, " TiB")],
}
COLORS = {
    "green": "#56a64b",
    "yellow": "#f2cc0c",
    "orange": "#ff780a",
    "red": "#e02f44",
    "text": "#24292e",
}

#: The name of a series, and its value at each step, which is NaN if it has none.
Series = tuple[str, list[float]]


class DashboardError(Exception):
    """A panel cannot be drawn."""


class Prometheus:
    """Answers the queries of a dashboard for a time range that ends now."""

    def __init__(self, url: str, range_s: float, scrape_s: float) -> None:
        self._url = url
        self._step_s = max(range_s / STEPS, scrape_s)
        self._rate_interval = f"{max(self._step_s + scrape_s, 4 * scrape_s):.0f}s"
        start = time.time() - range_s
        self._seconds = [start + i * self._step_s for i in range(int(range_s / self._step_s) + 1)]
        self.times = [datetime.fromtimestamp(each, UTC) for each in self._seconds]

    def query(self, target: dict[str, Any]) -> list[Series]:
        """Return the series of a query.

        Raises:
            DashboardError: The query is invalid or has no data.
        """
        query = target["expr"].replace("$__rate_interval", self._rate_interval)
        start = self._seconds[0]
        end = self._seconds[-1]
        parameters = {"query": query, "start": start, "end": end, "step": self._step_s}
        url = f"{self._url}/api/v1/query_range?{urllib.parse.urlencode(parameters)}"
        try:
            with urllib.request.urlopen(url, timeout=30) as reply:
                found = json.load(reply)["data"]["result"]
        except urllib.error.HTTPError as error:
            raise DashboardError(f"{json.load(error)['error']}: {query}") from None
        series = []
        for each in found:
            values = [math.nan] * len(self._seconds)
            for at, value in each["values"]:
                values[round((at - start) / self._step_s)] = float(value)
            series.append((name_of(target["legendFormat"], each["metric"]), values))
        if not any(math.isfinite(value) for _, values in series for value in values):
            raise DashboardError(f"no data: {query}")
        return series


def name_of(legend: str, labels: dict[str, str]) -> str:
    """Return the name of a series: the legend with the values of its labels."""
    return re.sub(r"{{(\w+)}}", lambda label: labels.get(label[1], ""), legend)


def text_of(value: float, unit: str) -> str:
    """Return a value with its unit, such as 1.5 GiB."""
    if value == 0:
        return "0"
    names = UNITS.get(unit) or [(1, unit.removeprefix("suffix:"))]
    least, name = max((each for each in names if each[0] <= abs(value)), default=names[0])
    return f"{round(value / least, 0 if abs(value / least) >= 100 else 2):g}{name}"


def draw_stat(axes: Axes, panel: dict[str, Any], series: list[Series]) -> None:
    """Draw the current value, or the name of its series, in the color of its threshold.

    Raises:
        DashboardError: No series has a current value.
    """
    current = [(name, values[-1]) for name, values in series if math.isfinite(values[-1])]
    if not current:
        raise DashboardError(f"panel {panel['title']!r}: no current data")
    name, value = current[0]
    field = panel["fieldConfig"]["defaults"]
    steps = field["thresholds"]["steps"]
    color = [each["color"] for each in steps if each["value"] is None or each["value"] <= value][-1]
    text = name if panel["options"]["textMode"] == "name" else text_of(value, field["unit"])
    axes.text(0.5, 0.4, text, color=COLORS[color], size=20, weight="bold", ha="center", va="center")
    axes.set(xticks=[], yticks=[])


def draw_timeseries(
    axes: Axes, panel: dict[str, Any], series: list[Series], times: list[datetime]
) -> None:
    """Draw lines, or areas on top of each other."""
    field = panel["fieldConfig"]["defaults"]
    custom = field["custom"]
    colors = {
        each["matcher"]["options"]: COLORS[each["properties"][0]["value"]["fixedColor"]]
        for each in panel["fieldConfig"]["overrides"]
    }
    below = [0.0] * len(times)
    for number, (name, values) in enumerate(series):
        color = colors.get(name, f"C{number}")
        if custom["stacking"]["mode"] == "normal":
            above = [a + (b if math.isfinite(b) else 0) for a, b in zip(below, values, strict=True)]
            opacity = custom["fillOpacity"] / 100
            axes.fill_between(times, below, above, color=color, label=name, alpha=opacity, lw=0)
            below = above
        else:
            axes.plot(times, values, color=color, label=name, linewidth=custom["lineWidth"])
    top = max(axes.get_ylim()[1], custom.get("axisSoftMax", 0))
    axes.set(xlim=(times[0], times[-1]), ylim=(0, top))
    if custom["thresholdsStyle"]["mode"] == "dashed":
        for each in field["thresholds"]["steps"][1:]:
            axes.axhline(each["value"], color=COLORS[each["color"]], linewidth=1, linestyle="--")
    if field["unit"] == "bytes":
        axes.yaxis.set_major_locator(MultipleLocator(2 ** math.ceil(math.log2(top / 5))))
    else:
        axes.yaxis.set_major_locator(MaxNLocator(5, integer=field.get("decimals") == 0))
    axes.yaxis.set_major_formatter(lambda value, _: text_of(value, field["unit"]))
    axes.yaxis.set_visible(custom["axisPlacement"] != "hidden")
    axes.set_xticks(times[:: math.ceil(len(times) / 4)])
    axes.xaxis.set_major_formatter(DateFormatter("%H:%M"))
    axes.grid(alpha=0.3)
    longest = max(len(name) for name, _ in series)
    columns = max(1, panel["gridPos"]["w"] * 10 // (longest + 10))
    axes.legend(
        loc="upper left",
        bbox_to_anchor=(-0.08, -0.1),
        ncols=columns,
        frameon=False,
        fontsize=7,
        handlelength=1,
        columnspacing=1,
        labelspacing=0.2,
    )


def draw(dashboard: dict[str, Any], prometheus: Prometheus) -> Figure:
    """Draw all panels at their places.

    Raises:
        DashboardError: A panel has an invalid query, or one without data.
    """
    places = [panel["gridPos"] for panel in dashboard["panels"]]
    width = COLUMNS * CELL_WIDTH
    height = max(at["y"] + at["h"] for at in places) * CELL_HEIGHT
    figure = Figure((width, height))
    for panel, at in zip(dashboard["panels"], places, strict=True):
        left = at["x"] * CELL_WIDTH
        top = height - at["y"] * CELL_HEIGHT
        if panel["type"] == "row":
            figure.text((left + 0.1) / width, (top - 0.25) / height, panel["title"], weight="bold")
            continue
        try:
            series = [each for target in panel["targets"] for each in prometheus.query(target)]
        except DashboardError as error:
            raise DashboardError(f"panel {panel['title']!r}: {error}") from None
        # A graph needs room for its axes and its legend.
        margin, legend = (0.1, 0) if panel["type"] == "stat" else (0.6, 0.58)
        axes = figure.add_axes(
            (
                (left + margin) / width,
                (top - at["h"] * CELL_HEIGHT + legend) / height,
                (at["w"] * CELL_WIDTH - margin - 0.1) / width,
                (at["h"] * CELL_HEIGHT - legend - 0.3) / height,
            )
        )
        axes.set_title(panel["title"], size=9, loc="left")
        axes.tick_params(labelsize=7, length=0)
        axes.spines[:].set_visible(False)
        if panel["type"] == "stat":
            draw_stat(axes, panel, series)
        else:
            draw_timeseries(axes, panel, series, prometheus.times)
    return figure


def main() -> int:
    """Run the command from the command line, and return the exit status."""
    parser = argparse.ArgumentParser(description="Draw a Grafana dashboard without Grafana.")
    parser.add_argument("picture", type=Path, help="PNG file to write")
    parser.add_argument("--dashboard", type=Path, default=Path(__file__).with_name("prism.json"))
    parser.add_argument("--prometheus", default="http://localhost:9090", metavar="URL")
    parser.add_argument("--minutes", type=float, default=60, help="time range until now")
    parser.add_argument("--scrape-interval", type=float, default=15, metavar="SECONDS")
    options = parser.parse_args()
    server = Prometheus(options.prometheus, options.minutes * 60, options.scrape_interval)
    try:
        figure = draw(json.loads(options.dashboard.read_text()), server)
    except (DashboardError, OSError) as error:
        print(f"draw.py: {error}", file=sys.stderr)
        return 1
    drawn = io.BytesIO()
    figure.savefig(drawn)
    # With few colors, the file has a third of the size.
    Image.open(drawn).convert("RGB").quantize(64).save(options.picture, optimize=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
