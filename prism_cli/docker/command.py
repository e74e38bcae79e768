"""`prismctl docker`."""

from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from prism_cli.command import CommandLine, command, takes_options
from prism_cli.sandbox.create import flags
from prism_cli.settings import Settings
from prism_cli.systems import require_unix


@command(
    "docker",
    takes=CommandLine.AFTER_DASHES,
    examples=[
        "prismctl docker -- docker run --rm python:3.12-slim python3 -V",
        "prismctl docker --allow-dns '*' --memory 8Gi -- python3 run_evaluation.py",
        "prismctl docker serve",
    ],
)
@takes_options(
    flags.parameters(
        *("cpu", "memory", "disk", "processes", "labels", "runtime", "allow", "allow_dns"),
        *("downloads", "secrets", "devices", "node_selector", "priority", "history"),
        *("on_node_loss", "repeat_with_network", "model"),
    )
)
def docker(
    settings: Settings,
    argv: list[str],
    mode: Annotated[
        Literal["serve"] | None,
        typer.Argument(metavar="[serve]", help="Stay until Ctrl-C, instead of running a program."),
    ] = None,
    socket: Annotated[
        Path | None,
        typer.Option(
            "--socket", metavar="PATH", help="Where to listen.  [default: in a new directory]"
        ),
    ] = None,
    *,
    given: dict[str, Any],
) -> None:
    """Let programs that use Docker run their containers in the cluster.

    The program after -- gets DOCKER_HOST, and prismctl ends with its exit status. With serve,
    prismctl prints the variables for other programs. Each container is a sandbox, and is removed
    when prismctl ends. Images and named volumes stay.

    The options are the defaults of all containers and builds. Without --allow or --allow-dns, they
    cannot connect to other machines. Builds have no history, model, secrets or devices, and have
    the default limit of processes.
    """
    if bool(mode) == bool(argv):
        raise typer.BadParameter("give either serve, or a program after --")
    require_unix("prismctl docker")
    import asyncio

    from prism_cli.docker.server import run_engine

    raise typer.Exit(asyncio.run(run_engine(settings, flags.read_flags(given), socket, argv)))
