"""The command `prismctl bench episodes`."""

import itertools
import math
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from prism_cli.bench.command import client_config, write_results
from prism_cli.command import command
from prism_cli.option_kinds import time_option
from prism_cli.settings import Settings
from prism_cli.systems import require_linux

if TYPE_CHECKING:
    from prism_cli.bench.target import Target

#: Time between two reports without --window.
_WINDOW_DEFAULT_S: Final = 10.0
#: How long histories are kept without --history, if `--on-node-loss restore` needs them.
_HISTORY_DEFAULT_S: Final = 3600.0
#: The cleanup deletes this many histories at a time.
_DELETES_IN_FLIGHT: Final = 16


@command(
    "episodes",
    examples=[
        "prismctl bench episodes --time-scale 0.05",
        "prismctl bench episodes --concurrency 400 --seconds 1h --window 1m --json result.json",
        "prismctl bench episodes --count 64 --step-scale 0 --on-node-loss lost",
    ],
)
def episodes(
    settings: Settings,
    concurrency: Annotated[
        int, typer.Option(min=1, help="Limit for the number of episodes at the same time.")
    ] = 16,
    count: Annotated[
        int | None,
        typer.Option(
            min=1, help="Number of episodes.  [default: --concurrency; no limit with --seconds]"
        ),
    ] = None,
    seconds: Annotated[
        float | None,
        time_option("--seconds", "Start episodes for this time, and then wait for their end."),
    ] = None,
    time_scale: Annotated[
        float,
        typer.Option(min=0, help="Factor for the pauses. With 1, an episode takes some minutes."),
    ] = 1.0,
    step_scale: Annotated[
        float,
        typer.Option(
            min=0, help="Factor for the size of large steps. With 0, commands only append lines."
        ),
    ] = 1.0,
    seed: Annotated[int, typer.Option(help="The same seed gives the same episodes.")] = 1,
    image: Annotated[str, typer.Option(help="Image of the task.")] = "host",
    history: Annotated[
        float | None,
        time_option(
            "--history",
            "Keep the history of each episode for this time, at most until the end of the run.  "
            "[default: 1h with --on-node-loss restore, otherwise 0]",
            may_be_zero=True,
        ),
    ] = None,
    on_node_loss: Annotated[
        Literal["lost", "restore"],
        typer.Option(help="Whether an episode fails or continues if its node is lost."),
    ] = "restore",
    hang_after: Annotated[
        float | None, time_option("--hang-after", "Count a call that takes longer as wrong.")
    ] = None,
    window: Annotated[
        float | None,
        time_option("--window", f"Time between two reports.  [default: {_WINDOW_DEFAULT_S:.0f}s]"),
    ] = None,
    json_file: Annotated[
        Path | None,
        typer.Option("--json", metavar="FILE", help="Write the results as JSON after each window."),
    ] = None,
) -> None:
    """Run graded episodes as a training run does, and check their files and rewards.

    Episodes start from a snapshot in groups of eight, and run commands with the pauses of a real
    coding agent. Each writes 10 MB, one in four also 110 MB, and one in fifty 70,000 files or 1 GB.
    After a restore, a branch or a recovery, all these files are compared.

    Each window is printed to standard error, and the total to standard output. CPU time and memory
    are measured for the daemons on this machine.

    The exit status is 1 if an episode has a wrong result or an error. Sandboxes, histories and the
    snapshot are removed at the end, also after Ctrl-C. After a wrong result, the histories stay.
    """
    require_linux("prismctl bench", "run it on a machine of the cluster")
    from prism_cli.bench.daemons import list_daemons
    from prism_cli.bench.episodes import Episodes, make_script, make_task
    from prism_cli.bench.report import describe, write_json
    from prism_cli.bench.target import connect
    from prism_cli.bench.windows import Windows
    from prism_cli.terminal.errors import CliError
    from prism_client.aio.options import SandboxOptions
    from prism_client.sync.event_loop import run

    for flag, scale in (("'--time-scale'", time_scale), ("'--step-scale'", step_scale)):
        if not math.isfinite(scale):
            raise typer.BadParameter("must be a finite number", param_hint=flag)
    if history is None:
        history = _HISTORY_DEFAULT_S if on_node_loss == "restore" else 0
    elif not history and on_node_loss == "restore":
        raise typer.BadParameter("0 needs --on-node-loss lost", param_hint="'--history'")
    options: SandboxOptions = {"history": history, "on_node_loss": on_node_loss}
    numbers = itertools.count() if seconds and not count else range(count or concurrency)
    scripts = (make_script(seed, number, time_scale, None, step_scale) for number in numbers)
    machine = describe()
    machine["episodes"] = (
        f"up to {concurrency} at a time, time scale {time_scale:g}, step scale {step_scale:g}, "
        f"seed {seed}, image {image}, history {history:g} s, on node loss {on_node_loss}"
    )
    if json_file is not None:
        write_json(json_file, machine, ())  # an invalid path must fail before the run

    def show(text: str) -> None:
        typer.echo(text, err=True)
        if json_file is not None:
            write_json(json_file, machine, [windows.outcome()], **windows.details())

    with connect(client_config(settings)) as target, ExitStack() as cleanup:
        if reason := target.why_no_code():
            raise CliError(reason)
        daemons = list_daemons(target.client)
        task = run(make_task(target.async_prism, target.labels, image))
        # The callbacks run in reverse order, and each also runs if an earlier one has failed.
        cleanup.callback(target.prism.snapshots.delete, task)
        load = Episodes(target.async_prism, task, {**options, "labels": target.labels}, hang_after)
        windows = Windows(load, daemons)
        cleanup.callback(lambda: None if windows.total.wrong else run(_remove_histories(target)))
        cleanup.callback(target.remove_run)
        try:
            if windows.unmeasured:
                show(
                    f"{len(windows.unmeasured)} of {len(daemons)} daemons are not measured: they "
                    "run on another machine or as another user"
                )
            work = load.run(scripts, concurrency, seconds or math.inf)
            run(windows.watch(work, window or _WINDOW_DEFAULT_S, show))
        finally:
            write_results(settings, machine, [windows.outcome()], **windows.details())
    if windows.total.wrong or windows.total.errors:
        raise typer.Exit(1)


async def _remove_histories(target: "Target") -> None:
    from prism_cli.bench.load import run_concurrently
    from prism_client import HistoryInfo, IncompleteListError, NotFoundError, WrongStateError

    histories = target.async_prism.histories

    async def remove(history: HistoryInfo) -> None:
        # The history has expired, or its sandbox is on a lost node. Then it expires later.
        with suppress(NotFoundError, WrongStateError):
            await histories.delete(history.sandbox_id)

    try:
        found = await histories.list(labels=target.labels)
    except IncompleteListError as error:  # the others expire later
        found = error.result
    try:
        await run_concurrently(found, _DELETES_IN_FLIGHT, remove)
    except ExceptionGroup as errors:  # for a group, prismctl would print a traceback
        raise errors.exceptions[0] from None
