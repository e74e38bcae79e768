"""Draws the samples of `bench.scale.cluster`, `bench.scale.regions` or `bench.cores`.

pip install matplotlib
python bench/scale/plot.py regions.json regions.svg
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import matplotlib
from matplotlib.figure import Figure

#: For each benchmark: the figure on the x axis, and its label.
X_AXES = {"cluster": ("time_s", "seconds"), "regions": ("regions", "regions")}
#: For each benchmark: the title of each panel, with the figures in it and their labels.
PANELS = {
    "cluster": {
        "Sandboxes per second": {
            "created_per_s": "created",
            "deleted_per_s": "deleted", "refused_per_s": "refused",
        },
        "Time of a create, ms": {"p50_ms": "p50", "p99_ms": "p99"},
        "Sandboxes": {
            "ready_sandboxes": "READY", "pending_sandboxes": "PENDING",
            "scheduled_sandboxes": "SCHEDULED", "deleting_sandboxes": "DELETING",
        },
        "Memory of the leader, MB": {"leader_mb": ""},
        "CPU, cores": {
            "leader_cores": "leader", "follower_cores": "a follower", "agents_cores": "all agents",
            "load_cores": "the load",
        },
        "Nodes that are READY": {"ready_nodes": ""},
    },
    "regions": {
        "Memory of a control node, MB": {"node_mb": ""},
        "CPU of an idle control node, cores": {"node_cores": ""},
        "CPU of all together, cores": {"all_cores": ""},
        "Traffic of a pair, bytes per second": {"pair_bytes_per_s": ""},
        "Traffic of a region, bytes per second": {"region_bytes_per_s": ""},
        "Seconds until all regions know": {
            "join_s": "a new region", "token_s": "a new token, median",
            "token_max_s": "a new token, longest",
        },
    },
}  # fmt: skip


def draw(results: dict[str, Any]) -> Figure:
    """Return a figure with a panel for each subject."""
    benchmark = results["benchmark"]
    samples = results["samples"]
    if benchmark == "cores":
        return draw_cores(samples)
    key, label = X_AXES[benchmark]
    x = [each[key] for each in samples]
    figure = Figure(figsize=(11, 6), layout="constrained")
    for axes, (title, lines) in zip(
        figure.subplots(2, 3).flat, PANELS[benchmark].items(), strict=True
    ):
        for name, text in lines.items():
            y = [each.get(name, float("nan")) for each in samples]
            axes.plot(x, y, "o-" if benchmark == "regions" else "-", label=text, markersize=4)
        axes.set_title(title, loc="left", fontsize="medium")
        axes.set(xlabel=label, xlim=(0, None), ylim=(0, 1.1 * axes.get_ylim()[1]))
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
        if len(lines) > 1:
            axes.legend(frameon=False, fontsize="small")
    return figure


def draw_cores(samples: list[dict[str, Any]]) -> Figure:
    """Return the rate of creates by the cores of a control node: one, and one for each worker."""
    figure = Figure(figsize=(7, 3.4), layout="constrained")
    axes = figure.subplots()
    for endpoint, text in (("leader", "calls to the leader"), ("haproxy", "HAProxy, three nodes")):
        own = [each for each in samples if each["endpoint"] == endpoint]
        x = [1 + each["workers"] for each in own]
        axes.plot(x, [each["created_per_s"] for each in own], "o-", label=text)
    axes.set_title("Single creates per second until READY", loc="left", fontsize="medium")
    axes.set(xlabel="imitated cores of each control node (a sixth of a real one)")
    axes.set(xticks=range(1, 6), ylim=(0, 1.1 * axes.get_ylim()[1]))
    axes.grid(alpha=0.3)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize="small", loc="lower right")
    return figure


def save(results: Path, picture: Path) -> None:
    """Draw a file of results. Text stays text, and the same results give the same picture."""
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "prism"})
    draw(json.loads(results.read_text())).savefig(picture, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("json", type=Path, help="results of a benchmark")
    parser.add_argument("picture", type=Path, help="a file that ends with .svg or .png")
    arguments = parser.parse_args()
    save(arguments.json, arguments.picture)


if __name__ == "__main__":
    main()
