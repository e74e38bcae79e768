"""The commands for the cluster on this machine."""

import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Annotated

import typer

from prism_cli.command import command
from prism_cli.local import cluster, start
from prism_cli.local.packages import check_daemons, check_packages
from prism_cli.settings import Format, Settings
from prism_cli.systems import require_linux
from prism_cli.terminal.errors import CliError, print_message
from prism_cli.terminal.output import Column, write_each, write_list
from prism_contract.errors import InvalidArgumentError


@command("up", examples=["prismctl up", "PRISM_EGRESS=1 PRISM_AGENTS=1 prismctl up"])
def up(settings: Settings) -> None:
    """Start a cluster on this machine, and run code in a sandbox.

    It has three control nodes, two nodes and a gateway, which only this machine can reach. They run
    in the background until `prismctl down`. If some have ended, `up` starts them again. At the
    end, it names what sandboxes lack on this machine, and the command that provides it.

    Environment variables configure the cluster: PRISM_EGRESS=1 lets sandboxes ask for a network,
    PRISM_VM=kvm adds virtual machines, and PRISM_AGENTS is the number of nodes. For a second
    cluster, set PRISM_RUN_DIR and PRISM_PORT_BASE. The daemons also get their own variables, such
    as PRISM_PRIVATE_MODELS. Those that do not fit this cluster cause a warning.
    """
    _require_linux()
    check_daemons()
    check_packages()
    _change(settings, start.up)


@command("down", examples=["prismctl down", "prismctl down --delete-data"])
def down(
    settings: Settings,
    delete_data: Annotated[
        bool,
        typer.Option(
            "--delete-data",
            help="Also delete its sandboxes, volumes, images, snapshots and all other data.",
        ),
    ] = False,
) -> None:
    """Stop the cluster of `prismctl up`, and its sandboxes.

    All files stay. After the next `up`, the sandboxes are STOPPED: `prismctl start` starts them.
    """
    _require_linux()
    _change(settings, lambda: cluster.down(deletes_data=delete_data))


@command("status", examples=["prismctl status"])
def status(settings: Settings) -> None:
    """List the processes of the cluster of `prismctl up`.

    For the state of any cluster, use `prismctl info`.
    """
    _require_linux()
    try:
        processes = cluster.processes()
    except cluster.ClusterError as error:
        raise CliError(str(error)) from None
    columns = [
        Column("NAME", lambda each: each["name"]),
        Column("STATE", lambda each: each["state"]),
        Column("PID", lambda each: str(each["pid"] or "-")),
        Column("LOG", lambda each: each["log"]),
    ]
    empty = f"No cluster of `{cluster.RUNNER} up` runs here. For other clusters: prismctl info"
    write_list(settings.format, processes, columns, lambda each: str(each["name"]), empty)


def _require_linux() -> None:
    require_linux("a cluster on this machine", "to use one on other machines: prismctl login")


def _change(settings: Settings, action: Callable[[], None]) -> None:
    """Start or stop the cluster. Print progress for people, or the final processes for programs."""
    # A user who passes --api or --region means another cluster.
    if settings.api or settings.region:
        flag = "--api" if settings.api else "--region"
        raise InvalidArgumentError(
            f"this command is only for the cluster on this machine; remove {flag}"
        )
    is_for_people = settings.format is Format.TABLE
    before = cluster.running_daemons()
    try:
        with redirect_stdout(sys.stdout if is_for_people else sys.stderr):
            action()
    except BaseException as error:
        if started := [name for name in cluster.running_daemons() if name not in before]:
            print_message(f"still running: {', '.join(started)}. To stop: {cluster.down_command()}")
        if isinstance(error, cluster.ClusterError | OSError):
            raise CliError(str(error)) from None
        raise
    if not is_for_people:
        processes = cluster.processes()
        write_each(settings.format, processes, (each["name"] for each in processes))
