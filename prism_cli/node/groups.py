"""The commands of `prismctl node-group`."""

from typing import Annotated, Final

import typer
from prism.node.v1 import node_group_pb2 as pb

from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.global_options import nothing_to_change
from prism_cli.node.draining import being_copied, only_copy_of
from prism_cli.option_kinds import time_option
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.output import Column, format_age, write_details, write_list, write_removed
from prism_client.aio.operations.nodes import (
    create_node_group,
    delete_node_group,
    get_node_group,
    list_node_groups,
    update_node_group,
)
from prism_client.enums import enum_name

#: Number of recent decisions that `info` shows. The API returns more.
_DECISIONS_SHOWN: Final = 10

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the group.")]
Minimum = Annotated[
    int | None,
    typer.Option(
        "--min",
        metavar="N",
        min=0,
        max=2**31 - 1,
        help="Smallest number of nodes.  [default: 0 for a new group]",
    ),
]
Option = Annotated[
    list[str] | None,
    typer.Option(
        "--option",
        metavar="KEY=VALUE",
        help="A setting for the provider, such as the type of machine; repeatable.",
    ),
]
Idle = Annotated[
    float | None,
    time_option(
        "--idle",
        "How long a node must be unneeded before it is removed.  [default: 1m for a new group]",
        may_be_zero=True,
    ),
]
StartTimeout = Annotated[
    float | None,
    time_option(
        "--start-timeout",
        "Replace a machine that does not join the cluster in this time.  "
        "[default: 10m for a new group]",
        may_be_zero=True,
    ),
]
Schedule = Annotated[
    list[str] | None,
    typer.Option(
        "--schedule",
        metavar="TEXT",
        help="Times at which the group has a higher minimum than --min, such as 'mon-fri 8-20 "
        "Europe/Berlin min 5'; repeatable. Without a time zone: UTC. '': never.",
    ),
]
Price = Annotated[
    int | None,
    typer.Option(
        "--price",
        metavar="N",
        min=0,
        max=2**63 - 1,
        help="Price of a node per hour, in any unit: the cheapest group that fits is used.",
    ),
]


@command(
    "create",
    examples=[
        "prismctl node-group create cpu --provider aws --max 50 --option region=eu-central-1 "
        "--option type=m7i.4xlarge --option image=ami-0123456789abcdef0",
        "prismctl node-group create here --provider local --max 5 --option slots=20",
    ],
)
def create(
    settings: Settings,
    name: Name,
    provider: Annotated[
        str,
        typer.Option(
            "--provider",
            metavar="PROVIDER",
            help="Program that starts and stops the nodes: aws, azure, gcp, "
            "kubernetes, local, ray, slurm, or a file in the directory prismd --providers. "
            "aws, azure, gcp and kubernetes are experimental.",
        ),
    ],
    maximum: Annotated[
        int,
        typer.Option("--max", metavar="N", min=0, max=2**31 - 1, help="Largest number of nodes."),
    ],
    minimum: Minimum = None,
    option: Option = None,
    idle: Idle = None,
    start_timeout: StartTimeout = None,
    price: Price = None,
    schedule: Schedule = None,
) -> None:
    """Create a group of nodes that the cluster starts when sandboxes wait.

    When the other nodes have capacity for the sandboxes of a node, that node gets no new sandboxes,
    and is stopped when its last sandbox has ended. A node that has the only copy of a volume, a
    snapshot or an image is not stopped.
    """
    group = pb.NodeGroup(name=name, provider=provider, nodes_max=maximum)
    _apply_options(
        group,
        maximum=None,
        minimum=minimum,
        option=option,
        idle=idle,
        start_timeout=start_timeout,
        price=price,
        schedule=schedule,
    )
    _write(settings, run_once(settings, create_node_group, group))


@command(
    "update",
    examples=[
        "prismctl node-group update cpu --max 100",
        "prismctl node-group update cpu --schedule 'weekdays 8-20 min 5'",
    ],
)
def change(
    settings: Settings,
    name: Name,
    maximum: Annotated[
        int | None,
        typer.Option("--max", metavar="N", min=0, max=2**31 - 1, help="Largest number of nodes."),
    ] = None,
    minimum: Minimum = None,
    option: Option = None,
    idle: Idle = None,
    start_timeout: StartTimeout = None,
    price: Price = None,
    schedule: Schedule = None,
    remove_option: Annotated[
        list[str] | None,
        typer.Option("--remove-option", metavar="KEY", help="Remove an --option; repeatable."),
    ] = None,
) -> None:
    """Change a node group. Settings that you omit stay unchanged."""
    changes = (maximum, minimum, option, idle, start_timeout, price, schedule)
    if all(each is None for each in (*changes, remove_option)):
        raise nothing_to_change()
    group = run_once(settings, get_node_group, name)
    for key in set(remove_option or ()):
        if key not in group.options:
            raise typer.BadParameter(
                f"the group has no option {key!r}", param_hint="'--remove-option'"
            )
        del group.options[key]
    _apply_options(
        group,
        maximum=maximum,
        minimum=minimum,
        option=option,
        idle=idle,
        start_timeout=start_timeout,
        price=price,
        schedule=schedule,
    )
    _write(settings, run_once(settings, update_node_group, group))


@command("ls", examples=["prismctl node-group ls"])
def ls(settings: Settings) -> None:
    """List the node groups."""
    columns = [
        Column("NAME", lambda group: group.name),
        Column("PROVIDER", lambda group: group.provider),
        Column("NODES", _count),
        Column("MIN", lambda group: str(group.nodes_min)),
        Column("MAX", lambda group: str(group.nodes_max)),
        Column("AGE", lambda group: format_age(group.create_time)),
        Column("PROBLEM", lambda group: group.problem or group.limit),
    ]
    groups = run_once(settings, list_node_groups)
    empty = "no node groups; create one: prismctl node-group create"
    write_list(settings.format, groups, columns, lambda group: group.name, empty, by_name=True)


@command("info", examples=["prismctl node-group info cpu"])
def info(settings: Settings, name: Name) -> None:
    """Show a node group with its nodes."""
    _write(settings, run_once(settings, get_node_group, name))


@command(
    "rm", examples=["prismctl node-group update cpu --min 0 --max 0 && prismctl node-group rm cpu"]
)
def rm(settings: Settings, name: Name) -> None:
    """Remove a node group that has no nodes any more."""
    run_once(settings, delete_node_group, name)
    write_removed(settings.format, [name])


def _apply_options(
    group: pb.NodeGroup,
    maximum: int | None,
    minimum: int | None,
    option: list[str] | None,
    idle: float | None,
    start_timeout: float | None,
    price: int | None,
    schedule: list[str] | None,
) -> None:
    if maximum is not None:
        group.nodes_max = maximum
    if minimum is not None:
        group.nodes_min = minimum
    elif maximum is not None:
        group.nodes_min = min(group.nodes_min, maximum)
    if price is not None:
        group.price = price
    if schedule is not None:
        group.schedules[:] = filter(None, schedule)
    if idle is not None:
        group.idle.FromNanoseconds(int(idle * 1e9))
    if start_timeout is not None:
        group.start_timeout.FromNanoseconds(int(start_timeout * 1e9))
    for key, value in quantities.parse_pairs(option, "--option", "type=m7i.4xlarge").items():
        group.options[key] = value


def _count(group: pb.NodeGroup) -> str:
    """Return the number of running nodes, and of any starting and leaving nodes."""
    running = starting = leaving = 0
    for each in group.instances:
        if each.state != pb.INSTANCE_STATE_WANTED:
            leaving += 1
        elif each.node_id:
            running += 1
        else:
            starting += 1
    others = ((starting, "starting"), (leaving, "leaving"))
    return ", ".join([str(running), *(f"{count} {what}" for count, what in others if count)])


def _write(settings: Settings, group: pb.NodeGroup) -> None:
    start = group.start_duration.ToTimedelta().total_seconds()
    lines = [
        ("Group", group.name),
        ("Provider", group.provider),
        ("Options", ", ".join(f"{key}={value}" for key, value in sorted(group.options.items()))),
        ("Nodes", f"{_count(group)} ({group.nodes_min} to {group.nodes_max})"),
        ("Price", f"{group.price} an hour" if group.price else ""),
        ("Leave after", f"{group.idle.ToTimedelta().total_seconds():g} s without need"),
        ("Schedules", "; ".join(group.schedules)),
        ("A start takes", f"about {start:.0f} s" if start else ""),
        ("Problem", group.problem),
        ("Cannot grow", group.limit),
    ]
    for each in group.instances:
        state = enum_name(pb.InstanceState.DESCRIPTOR, each.state)
        if state == "WANTED":
            state = "READY" if each.node_id else "STARTING"
        text = f"{state}, {format_age(each.create_time)}"
        if each.only_copies and state == "ENDING":
            text += f"; {only_copy_of(each.only_copies)} will be lost with it"
        elif each.only_copies and state != "STOPPING":
            text += f"; stays, because it has {only_copy_of(each.only_copies)}"
        if each.moving:
            text += f"; {being_copied(each.moving)}"
        lines.append((each.name, text))
        lines += [("  cannot move", reason) for reason in each.staying]
    decided = [note for note in group.notes if note.decisions]
    for note in decided[-_DECISIONS_SHOWN:]:
        text = "; ".join(note.decisions)
        lines.append((f"{format_age(note.time)} ago", f"{text} ({note.waiting} waiting)"))
    write_details(settings.format, group, group.name, [line for line in lines if line[1]])
