"""`prismctl sandbox top`."""

from collections.abc import Iterable
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from prism_cli.command import command
from prism_cli.completion import complete_sandbox
from prism_cli.sandbox.options import AllRegions, Selector
from prism_cli.settings import Format, Settings
from prism_cli.terminal import quantities
from prism_common.regions import tag_of_sandbox

if TYPE_CHECKING:
    from prism_cli.sandbox.usage import Measured

_EVERY_S_DEFAULT: Final = 2.0


class UsageKey(str, Enum):  # noqa: UP042
    """Values of `--sort`."""

    CPU = "cpu"
    MEMORY = "memory"
    DISK = "disk"
    PROCESSES = "processes"
    NAME = "name"


@command(
    "top",
    examples=[
        "prismctl sandbox top",
        "prismctl sandbox top web api",
        "prismctl sandbox top --watch --sort memory",
        "prismctl sandbox top --all-regions",
        "prismctl sandbox top --selector team=search -o json",
    ],
)
def top(
    settings: Settings,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...",
            help="Names or ids of sandboxes; without them, all that have processes.",
            autocompletion=complete_sandbox,
        ),
    ] = None,
    selector: Selector = None,
    sort: Annotated[
        UsageKey, typer.Option("--sort", help="Sort the list by this value, largest first.")
    ] = UsageKey.CPU,
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Measure repeatedly until Ctrl-C.")
    ] = False,
    every: Annotated[
        float | None,
        typer.Option(
            "--every",
            metavar="TIME",
            parser=quantities.parse_positive_duration,
            help=f"Time between measurements with --watch.  [default: {_EVERY_S_DEFAULT:.0f}s]",
        ),
    ] = None,
    all_regions: AllRegions = False,
) -> None:
    """Show the current usage and the limits of sandboxes: CPU, memory, disk and processes.

    The CPU usage is the average over one second, or with --watch since the previous measurement.
    """
    from prism_cli.sandbox.usage import Meter
    from prism_client.sync.client import Client
    from prism_client.sync.event_loop import iterate, run

    labels = quantities.parse_selector(selector)
    # An id is enough to name a sandbox of any region.
    all_regions = all_regions or bool(names and all(map(tag_of_sandbox, names)))
    with Client(settings.client_config()) as client:
        meter = Meter(client.connection, names or [], labels, sort.value, all_regions=all_regions)
        if watch:
            _watch(settings, iterate(meter.watch(every or _EVERY_S_DEFAULT)))
        else:
            _write(settings, run(meter.measure()))
            meter.raise_missing()


def _write(settings: Settings, measurements: "list[Measured]") -> None:
    from prism_cli.sandbox.usage import COLUMNS
    from prism_cli.terminal.output import write_list

    items: list[Any] = list(measurements)
    if settings.format in (Format.JSON, Format.YAML):
        items = [each.as_data() for each in measurements]
    write_list(
        settings.format, items, COLUMNS, lambda each: str(each.name), empty="no sandbox is running"
    )


def _watch(settings: Settings, rounds: "Iterable[list[Measured]]") -> None:
    import sys

    from prism_cli.sandbox.usage import COLUMNS
    from prism_cli.terminal.output import console, rich_table, write_record

    if settings.format is not Format.TABLE or not sys.stdout.isatty():
        for measurements in rounds:
            if settings.format is Format.TABLE:
                _write(settings, measurements)
                sys.stdout.flush()
            else:
                for each in measurements:
                    write_record(settings.format, each.as_data(), each.name)
        return
    from rich.live import Live

    with Live(console=console(), auto_refresh=False) as live:
        for measurements in rounds:
            live.update(rich_table(measurements, COLUMNS), refresh=True)
