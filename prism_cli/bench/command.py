"""The command `prismctl bench`: runs the chosen workloads, prints the results, and cleans up."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from prism_cli.command import command
from prism_cli.settings import Format, Settings
from prism_cli.systems import require_linux
from prism_cli.terminal import quantities

if TYPE_CHECKING:
    from prism_cli.bench.figures import Outcome
    from prism_cli.bench.runner import Part, Size
    from prism_client.config import ClientConfig

#: Default of --request-timeout. A sandbox may be queued behind thousands of others.
_TIMEOUT_S: Final = 120.0
#: How long a workload with a fixed number of creates per second runs, unless the user sets it.
_DURATION_DEFAULT_S: Final = 60.0
#: More rounds of each workload are a usage error.
_ROUNDS_MAX: Final = 100
#: The largest limit that a user can set for the sandboxes and commands of a workload.
_COUNT_MAX: Final = 1_000_000

Names = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[WORKLOAD]...", help="Workloads to run, or `list` to show them.  [default: all]"
    ),
]
Rounds = Annotated[
    int, typer.Option(min=1, max=_ROUNDS_MAX, help="Number of rounds of each workload.")
]
Seconds = Annotated[
    float | None,
    typer.Option(
        metavar="TIME",
        parser=quantities.parse_positive_duration,
        help="Duration of workloads with a fixed number of creates per second.  "
        f"[default: {_DURATION_DEFAULT_S:.0f}s]",
    ),
]
Count = Annotated[
    int | None,
    typer.Option(
        min=1, max=_COUNT_MAX, help="Limit for the number of sandboxes and commands of a workload."
    ),
]
JsonFile = Annotated[
    Path | None,
    typer.Option("--json", metavar="FILE", help="Write the results as JSON after each workload."),
]


@command(
    "workloads",
    examples=[
        "prismctl bench list",
        "prismctl bench workloads first-command commands",
        "prismctl bench workloads --rounds 5 --json result.json",
        "prismctl bench workloads burst-1k steady-500 --seconds 10s",
    ],
)
def bench(
    settings: Settings,
    workloads: Names = None,
    rounds: Rounds = 1,
    seconds: Seconds = None,
    count: Count = None,
    json_file: JsonFile = None,
) -> None:
    """Run workloads that each measure one operation. You can leave out the word `workloads`.

    Workloads of the control plane need nodes that only simulate sandboxes (`prism-agent
    --runtime=fake`). All sandboxes have the label prism-bench=RUN, and are removed at the end, also
    after Ctrl-C.

    The exit status is 1 if a sandbox was lost or duplicated, or if a call or a workload failed.
    """
    require_linux("prismctl bench", "run it on a machine of the cluster")
    from prism_cli.bench.control_plane import CONTROL_PLANE, FULL_CLUSTER
    from prism_cli.bench.runner import Part, Size
    from prism_cli.bench.sandboxes import SANDBOXES
    from prism_cli.bench.target import connect

    config = client_config(settings)
    part = Part(lambda _: connect(config), (*SANDBOXES, *CONTROL_PLANE, FULL_CLUSTER))
    size = Size(_DURATION_DEFAULT_S if seconds is None else seconds, count)
    measure(settings, [part], workloads or [], rounds, size, json_file)


def client_config(settings: Settings) -> "ClientConfig":
    """Return the client's settings, with the default timeout of benchmarks."""
    config = settings.client_config()
    return replace(config, timeout_s=_TIMEOUT_S) if settings.request_timeout is None else config


def measure(
    settings: Settings,
    parts: "Sequence[Part]",
    names: Sequence[str],
    rounds: int,
    size: "Size",
    json_file: Path | None,
) -> None:
    """Run workloads and print the results, even if the run is interrupted.

    Args:
        settings: The global options, which include the output format.
        parts: All workloads, with the clusters that they need.
        names: The names of the chosen workloads, or `list`. If empty, all workloads run.
        rounds: Number of rounds.
        size: Size of the workloads.
        json_file: Where to write the results as JSON.

    Raises:
        typer.Exit: A workload failed.
    """
    from prism_cli.bench.report import describe, write_json
    from prism_cli.bench.runner import run_rounds

    if names == ["list"]:
        _write_list(settings, parts)
        return
    chosen = _choose(parts, names)
    machine = describe()
    if size.count_max is not None:
        machine["size"] = f"at most {size.count_max:,} of what the workloads' descriptions say"
    outcomes: Sequence[Outcome] = ()

    def save(latest: "Sequence[Outcome]") -> None:
        nonlocal outcomes
        outcomes = latest
        if json_file is not None:
            write_json(json_file, machine, outcomes)

    try:
        run_rounds(chosen, rounds, size, save)
    finally:
        if any(outcome.rounds or outcome.error or outcome.skipped for outcome in outcomes):
            write_results(settings, machine, outcomes)
    if any(outcome.has_failed for outcome in outcomes):
        raise typer.Exit(1)


def _choose(parts: "Sequence[Part]", names: Sequence[str]) -> "list[Part]":
    """Return the parts with only the named workloads, or all parts if there are no names."""
    known = {workload.name for part in parts for workload in part.workloads}
    for name in names:
        if name == "episodes":
            raise typer.BadParameter("episodes is a command: prismctl bench episodes [OPTIONS]")
        if name not in known:
            raise typer.BadParameter(
                f"there is no workload {name!r}; see prismctl bench list", param_hint="'WORKLOAD'"
            )
    chosen = (
        part._replace(workloads=[each for each in part.workloads if each.name in names])
        for part in parts
    )
    return [part for part in chosen if part.workloads] if names else list(parts)


def _write_list(settings: Settings, parts: "Sequence[Part]") -> None:
    from prism_cli.terminal.output import Column, write_list

    items: list[Any] = [workload for part in parts for workload in part.workloads]
    if settings.format in (Format.JSON, Format.YAML):
        items = [{"name": each.name, "summary": each.summary} for each in items]
    columns = [
        Column("WORKLOAD", lambda each: each.name),
        Column("WHAT IT DOES", lambda each: each.summary),
    ]
    write_list(settings.format, items, columns, lambda each: str(each.name))


def write_results(
    settings: Settings,
    machine: dict[str, str],
    outcomes: "Sequence[Outcome]",
    **details: Any,
) -> None:
    """Print the results in the chosen format. JSON and YAML also get the fields `details`."""
    from prism_cli.bench import report
    from prism_cli.terminal.output import write_data

    if settings.format in (Format.JSON, Format.YAML):
        write_data(settings.format, report.as_data(machine, outcomes) | details)
    else:
        report.write_table(machine, outcomes)
