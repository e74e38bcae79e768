"""The commands of `prismctl project`."""

import inspect
from typing import Annotated, Any, Literal

import typer
from prism.project.v1 import project_pb2

from prism_cli.calls import check_project, run_once
from prism_cli.command import command, takes_options
from prism_cli.completion import complete_project
from prism_cli.global_options import nothing_to_change
from prism_cli.option_kinds import time_option
from prism_cli.project.quota import make_quota
from prism_cli.project.usage import DAY, USAGE_COLUMNS, add_up, thirty_days_ago, write_csv
from prism_cli.project.views import COLUMNS, info_rows
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import write_change, write_details, write_list, write_removed
from prism_client.aio.operations.projects import (
    create_project,
    delete_project,
    get_project,
    list_projects,
    list_usage,
    update_project,
)
from prism_client.arguments import to_duration
from prism_client.sync.client import Client

_Name = Annotated[
    str,
    typer.Argument(
        metavar="NAME",
        help="Name of the project.",
        autocompletion=complete_project,
    ),
]
_Weight = Annotated[
    int | None,
    typer.Option(
        "--weight",
        min=1,
        max=1000,
        help="Share of the cluster, relative to other projects, when sandboxes wait for resources.",
    ),
]
_Regions = Annotated[
    str,
    typer.Option(
        "--regions",
        metavar="PATTERN[,…]",
        help="Regions in which its sandboxes and data may be, such as 'eu-*', or any.",
    ),
]
_Placement = Annotated[
    Literal["here", "nearest", "cheapest", "most-free"] | None,
    typer.Option(
        "--placement",
        help="How to choose a region with capacity if a request names no region. With here, the "
        "sandbox stays in the region that gets the request.",
    ),
]
_Downloads = Annotated[
    str,
    typer.Option(
        "--downloads",
        metavar="MODE",
        help="For new sandboxes with a network and without --downloads: direct, cache, record:NAME "
        "or replay:NAME.",
    ),
]
_History = Annotated[
    float | None,
    time_option(
        "--history",
        "For new sandboxes without --history: record their steps, and keep them for this time "
        "after a sandbox is removed, such as 7d; 0 records nothing.",
        may_be_zero=True,
    ),
]
_OnNodeLoss = Annotated[
    Literal["lost", "restore"] | None,
    typer.Option(
        "--on-node-loss",
        help="For new sandboxes without --on-node-loss: with restore, they go on on another node "
        "if theirs is lost. Those that cannot, such as with a volume, start without protection.",
    ),
]
_Repeats = Annotated[
    bool | None,
    typer.Option(
        "--repeat-with-network/--no-repeat-with-network",
        help="After the loss of a node, new sandboxes may repeat an interrupted command or an "
        "agent's turn, even if they can reach other machines.",
    ),
]
_Isolation = Annotated[
    Literal["any", "gvisor", "vm"] | None,
    typer.Option(
        "--isolation",
        help="The weakest isolation that the project's sandboxes may have. Sandboxes without "
        "--runtime get this runtime.",
    ),
]


@command(
    "create",
    examples=[
        "prismctl project create evals --sandboxes 100 --cpu 64 --memory 256Gi --disk 1Ti",
        "prismctl project create web --images 20 --image-size 50Gi --snapshots 100",
        "prismctl --project evals create web",
    ],
)
@takes_options(inspect.signature(make_quota).parameters.values())
def create(
    settings: Settings,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the new project.")],
    given: dict[str, Any],
    weight: _Weight = None,
    regions: _Regions = "",
    placement: _Placement = None,
    downloads: _Downloads = "",
    isolation: _Isolation = None,
    history: _History = None,
    on_node_loss: _OnNodeLoss = None,
    repeats: _Repeats = None,
) -> None:
    """Create a project. Without options, it has no limits."""
    request = project_pb2.CreateProjectRequest(
        name=name,
        quota=make_quota(**given),
        weight=weight or 0,
        regions=regions,
        placement=placement or "",
        downloads=downloads,
        isolation=isolation or "",
        history=to_duration(history),
        on_node_loss=on_node_loss or "",
        repeat_with_network=bool(repeats),
    )
    project = run_once(settings, create_project, request)
    write_change(settings.format, project, project.name)


@command(
    "update",
    examples=[
        "prismctl project update evals --sandboxes 200 --volumes 20",
        "prismctl project update default --weight 4",
        "prismctl project update guests --isolation vm",
        "prismctl project update evals --history 7d --on-node-loss restore",
        "prismctl project update health --regions 'eu-*' --placement nearest",
    ],
)
@takes_options(inspect.signature(make_quota).parameters.values())
def update(
    settings: Settings,
    name: _Name,
    given: dict[str, Any],
    weight: _Weight = None,
    regions: _Regions = "",
    placement: _Placement = None,
    downloads: _Downloads = "",
    isolation: _Isolation = None,
    history: _History = None,
    on_node_loss: _OnNodeLoss = None,
    repeats: _Repeats = None,
) -> None:
    """Change limits of a project. Existing sandboxes are not affected, even above a new limit."""
    quota = make_quota(**given)
    changes = (quota.ListFields(), weight, regions, placement, downloads, isolation, on_node_loss)
    if not any(changes) and history is None and repeats is None:
        raise nothing_to_change()
    request = project_pb2.UpdateProjectRequest(
        name=name,
        quota=quota,
        weight=weight or 0,
        regions=regions,
        placement=placement or "",
        downloads=downloads,
        isolation=isolation or "",
        history=to_duration(history),
        on_node_loss=on_node_loss or "",
        repeat_with_network=repeats,
    )
    project = run_once(settings, update_project, request)
    write_change(settings.format, project, project.name)
    if others := project.independent_regions:
        print_message(
            f"this has no effect in {', '.join(others)}, where the project has settings of its "
            f"own: repeat the command with --region {others[0]}"
        )


@command("ls", examples=["prismctl project ls", "prismctl project ls -o json"])
def ls(settings: Settings) -> None:
    """List the projects with their usage and their limits.

    CPU, MEMORY and DISK add up the limits of a project's sandboxes, because these count for its
    quota. For what the sandboxes have really used: prismctl project usage
    """
    projects = run_once(settings, list_projects)
    write_list(settings.format, projects, COLUMNS, lambda project: project.name, by_name=True)


@command("info", examples=["prismctl project info evals"])
def info(settings: Settings, name: _Name) -> None:
    """Show a project with its limits and what its sandboxes use of them."""
    project = run_once(settings, get_project, name)
    write_details(settings.format, project, project.name, info_rows(project))


@command("rm", examples=["prismctl project rm evals", "prismctl project rm evals --delete-data"])
def rm(
    settings: Settings,
    name: _Name,
    delete_data: Annotated[
        bool,
        typer.Option(
            "--delete-data",
            help="Also delete its histories, saved images, recordings, secrets and registry "
            "logins.",
        ),
    ] = False,
) -> None:
    """Delete a project with its tokens.

    It must have no sandboxes, volumes or snapshots. If it has other data, the command lists it and
    fails, unless you add --delete-data.
    """
    run_once(settings, delete_project, name, delete_data=delete_data)
    write_removed(settings.format, [name])


@command(
    "usage",
    examples=[
        "prismctl project usage --from 2026-01-01 --to 2026-01-31",
        "prismctl project usage --from 2026-01-01 --daily --format csv > usage.csv",
    ],
)
def usage(
    settings: Settings,
    first_day: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="DAY",
            help="The first day, such as 2026-01-31.  [default: 30 days ago]",
        ),
    ] = "",
    last_day: Annotated[
        str, typer.Option("--to", metavar="DAY", help="Last day.  [default: today]")
    ] = "",
    daily: Annotated[bool, typer.Option("--daily", help="Show each day separately.")] = False,
    file_format: Annotated[
        Literal["csv", "json"] | None,
        typer.Option("--format", help="Write all numbers, in seconds and bytes, for programs."),
    ] = None,
) -> None:
    """Show the resource usage of projects, for billing.

    Days begin at 00:00 UTC. The cluster knows the last 400 days, up to about two minutes ago.
    Operators see all projects, and others their own.
    """
    with Client(settings.client_config()) as client:
        rows = add_up(client.run(list_usage, first_day or thirty_days_ago(), last_day), daily=daily)
        if not rows:  # a project that was removed still has its usage
            check_project(client)
    if file_format == "csv":
        write_csv(rows, daily=daily)
        return
    output = Format.JSON if file_format == "json" else settings.format
    columns = (DAY, *USAGE_COLUMNS) if daily else USAGE_COLUMNS
    empty = "No sandbox has used anything in this time. The last two minutes are not counted yet."
    write_list(output, rows, columns, lambda one: str(one["project"]), empty)
