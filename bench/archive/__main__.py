"""Compares a cluster that has millions of finished episodes with an empty one. Needs root.

    python -m bench.archive /var/tmp/archive --episodes 10000000

Ten million episodes take about 50 minutes and 6 GB. A later run uses the same directory again.
"""

import contextlib
import os
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import psutil
import typer
from playwright.sync_api import Page, sync_playwright

from bench.archive.cluster import Running, fill, running, wait_for_index
from prism_cli.bench.report import describe
from tests.rigs.browser import CHROMIUM
from tests.rigs.gateway import GatewayClient, start_gateway
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

Figures = Iterator[tuple[str, float]]

#: A new leader checks all logs once. That is over after this time.
_SETTLE_S: Final = 12.0
_EPISODES: Final = 60
#: The address of a run in the console, without the run's name.
_RUN_PAGE: Final = "/#/histories?label=run%3D"
#: An element that the page of a run has when it is complete.
_RUN_SHOWN: Final = ".results[aria-busy=false]:has(.chart) td"
#: The address of an episode in the console, without its id.
_EPISODE_PAGE: Final = "/#/histories/"
#: An element that the page of an episode has when it is complete.
_EPISODE_SHOWN: Final = "tr.step"


def _cpu_s(cluster: Running) -> float:
    daemons = [*map(psutil.Process, cluster.pids.values())]
    return sum(sum(it.cpu_times()[:4]) for it in (*daemons, *daemons[0].children()))


def _costs(cluster: Running) -> Figures:
    """Measure the start, the memory and the CPU time of the daemons."""
    yield from ((f"start of {name}, s", it) for name, it in cluster.start_s.items())
    time.sleep(_SETTLE_S)
    before_s = _cpu_s(cluster)
    for _ in range(_EPISODES):
        with cluster.prism.create(history="1h") as sandbox:
            sandbox.exec("echo 1 > answer", check=True)
        cluster.prism.histories.annotate(sandbox.id, scores={"reward": 1})
    yield "CPU time of an episode, ms", 1000 * (_cpu_s(cluster) - before_s) / _EPISODES
    for name, pid in cluster.pids.items():
        yield f"memory of {name}, MB", psutil.Process(pid).memory_info().rss / 1e6


@contextlib.contextmanager
def _console(cluster: Running) -> Iterator[Page]:
    client = GatewayClient(f"127.0.0.1:{free_port()}")
    with contextlib.ExitStack() as stack:
        stack.callback((gateway := start_gateway(client, cluster.control.api)).wait)
        stack.callback(gateway.kill)
        wait_for("the gateway", client.is_ready)
        chromium = stack.enter_context(sync_playwright()).chromium
        browser = chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        stack.callback(browser.close)
        yield browser.new_page(base_url=f"http://{client.address}")


def _show(page: Page, path: str, selector: str) -> float:
    """Load a page of the console, and return the time until it has an element."""
    page.goto("about:blank")
    page.goto(path, wait_until="commit")
    shown = "it => document.querySelector(it) && performance.now()"
    return page.wait_for_function(shown, arg=selector).json_value() / 1000


def _reads(cluster: Running, rounds: int, pictures: Path) -> Figures:
    """Measure queries and pages. Each round reads another run."""
    control = psutil.Process(cluster.pids["control"])
    with _console(cluster) as page:
        _show(page, "/", "main")
        for run in map(str, range(rounds)):
            yield "page of a run, s", _show(page, _RUN_PAGE + run, _RUN_SHOWN)
            page.screenshot(path=pictures / "run.png", full_page=True)
            for name, options in (
                ("changed tests", {"changed": "/repo/tests/*"}),
                ("failures by CPU time", {"filter": "scores.reward < 1", "order_by": "cpu_s desc"}),
            ):
                began_s = time.monotonic()
                found = cluster.prism.histories.list(labels={"run": run}, limit=50, **options)
                yield f"{name} of a run, s", time.monotonic() - began_s
            yield (
                "page of an episode, s",
                _show(page, _EPISODE_PAGE + found[0].sandbox_id, _EPISODE_SHOWN),
            )
            page.screenshot(path=pictures / "episode.png", full_page=True)
            began_s = time.monotonic()
            cluster.prism.history(found[-1].sandbox_id)
            yield "steps of an episode, s", time.monotonic() - began_s
            yield "memory of the worker, MB", control.children()[0].memory_info().rss / 1e6
        page.goto("about:blank")
        wait_for("an idle index", lambda: not control.children(), 120)
        yield "page of a run with a new worker, s", _show(page, _RUN_PAGE + "19", _RUN_SHOWN)


def _format(values: list[float]) -> str:
    return f"{statistics.median(values):.3g} [{min(values):.3g}–{max(values):.3g}]"


def main(
    directory: Annotated[Path, typer.Argument(help="For the data of both clusters.")],
    episodes: Annotated[int, typer.Option(min=100, help="They form 20 runs.")] = 10_000_000,
    rounds: Annotated[int, typer.Option(min=1, max=19, help="Measurements of each figure.")] = 5,
) -> None:
    """Fill a cluster with generated episodes, and measure it by turns with an empty cluster."""
    if os.geteuid() or CHROMIUM is None:
        sys.exit("bench.archive: it needs root, and Chromium")
    print("; ".join(f"{key}: {value}" for key, value in describe().items()), flush=True)
    figures = {name: defaultdict[str, list[float]](list) for name in ("full", "empty")}
    fill(directory / "full", episodes)
    fill(directory / "empty", 0)
    with running(directory / "full") as cluster:
        wait_for_index(cluster)
        for name, value in _reads(cluster, rounds, directory):
            figures["full"][name].append(value)
    for kind in [*figures] * rounds:
        with running(directory / kind) as cluster:
            for name, value in _costs(cluster):
                figures[kind][name].append(value)
    for name, values in figures["full"].items():
        text = f"{name}: {_format(values)}"
        if empty := figures["empty"].get(name):
            ratios = [full / other for full, other in zip(values, empty, strict=True)]
            text += f"; empty: {_format(empty)}; ratio: {_format(ratios)}"
        print(text)


if __name__ == "__main__":
    typer.run(main)
