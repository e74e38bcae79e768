"""`prismctl sandbox top`."""

from operator import attrgetter
from typing import Annotated, Final, Literal

import typer

from prism_cli.command import command
from prism_cli.completion import complete_sandbox
from prism_cli.option_kinds import time_option
from prism_cli.sandbox.options import AllRegions, Selector
from prism_cli.sandbox.usage import COLUMNS, Meter
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.output import write_list, write_live_tables
from prism_cli.watching import despite_outages
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate, run
from prism_contract.regions import tag_of_sandbox

#: Time between two measurements of --watch without --every.
_EVERY_S_DEFAULT: Final = 2.0


@command(
    "top",
    examples=[
        "prismctl sandbox top",
        "prismctl sandbox top web api",
        "prismctl sandbox top --watch --sort memory",
        "prismctl sandbox top --all-regions",
        "prismctl sandbox top --label team=search -o json",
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
        Literal["cpu", "memory", "disk", "processes", "name"],
        typer.Option("--sort", help="Sort the list by this value, largest first."),
    ] = "cpu",
    watch: Annotated[
        bool, typer.Option("--watch", "-w", help="Measure repeatedly until Ctrl-C.")
    ] = False,
    every: Annotated[
        float | None,
        time_option(
            "--every",
            f"Time between measurements with --watch.  [default: {_EVERY_S_DEFAULT:.0f}s]",
        ),
    ] = None,
    all_regions: AllRegions = False,
) -> None:
    """Show the current usage and the limits of sandboxes: CPU, memory, disk and processes.

    The CPU usage is the average over one second, or with --watch since the previous measurement.
    """
    labels = quantities.parse_selector(selector)
    # An id is enough to name a sandbox of any region.
    all_regions = all_regions or bool(names and all(map(tag_of_sandbox, names)))
    with Client(settings.client_config()) as client:
        meter = Meter(client.connection, names or [], labels, sort, all_regions=all_regions)
        if watch:
            if names:
                run(meter.check_names())
            rounds = despite_outages(lambda: iterate(meter.watch(every or _EVERY_S_DEFAULT)), every)
            write_live_tables(settings.format, rounds, COLUMNS, attrgetter("name"))
        else:
            measurements = run(meter.measure())
            write_list(
                settings.format, measurements, COLUMNS, attrgetter("name"), "no sandbox is running"
            )
            meter.raise_missing()
