"""The commands of `prismctl node`."""

import sys
from contextlib import suppress
from operator import attrgetter, itemgetter
from typing import Annotated, Any

import typer
from prism.node.v1 import node_pb2

from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.completion import complete_node
from prism_cli.node.draining import (
    being_copied,
    describe,
    only_copy_of,
    sandboxes_on,
    sandboxes_to_stop,
    wait_until_empty,
    wait_until_lost,
    wait_until_started,
)
from prism_cli.node.views import COLUMNS, PROBLEM_COLUMN, TOP_COLUMNS, health_facts, info_rows
from prism_cli.option_kinds import time_option
from prism_cli.settings import Format, Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import (
    message_to_dict,
    name_order,
    write_change,
    write_details,
    write_list,
    write_live_tables,
    write_removed,
)
from prism_cli.watching import Every, Watch, repeat
from prism_client.aio.operations.nodes import (
    cordon_node,
    crash_node,
    create_node_grant,
    delete_node,
    drain_node,
    get_health,
    get_node,
    list_nodes,
    measure_nodes,
    uncordon_node,
)
from prism_client.arguments import to_duration
from prism_client.failures import Deadline
from prism_client.sync.client import Client
from prism_contract.errors import NotFoundError, PrismError

Node = Annotated[
    str,
    typer.Argument(metavar="NODE", help="Name or id of the node.", autocompletion=complete_node),
]


@command(
    "ls", examples=["prismctl node ls", "prismctl node ls --watch", "prismctl node ls -o json"]
)
def ls(settings: Settings, watch: Watch = False, every: Every = None) -> None:
    """List the nodes with their state, resources and runtimes.

    CPU, MEMORY and DISK show what each machine uses, and what it has. RESERVED names the resource
    of which sandboxes have reserved the largest share. A node can offer more than it has, because
    most sandboxes use far less than their limits. For all reservations: prismctl node info
    """
    name = attrgetter("name")
    if watch:
        rounds = repeat(settings, _read_nodes, every)
        write_live_tables(settings.format, rounds, (*COLUMNS, PROBLEM_COLUMN), name)
        return
    with Client(settings.client_config()) as client:
        nodes = _read_nodes(client)
    write_list(
        settings.format,
        nodes,
        (*COLUMNS, PROBLEM_COLUMN) if any(map(PROBLEM_COLUMN.value, nodes)) else COLUMNS,
        name,
        empty="there are no nodes; to add one, start prism-agent (see prism-agent --help)",
    )


def _read_nodes(client: Client) -> list[node_pb2.Node]:
    nodes = (_with_drain_progress(client, node) for node in client.run(list_nodes))
    return sorted(nodes, key=lambda node: name_order(node.name))


def _with_drain_progress(client: Client, node: node_pb2.Node) -> node_pb2.Node:
    """Return a listed node. If its drain looks complete, add the data that is still on it."""
    if node.HasField("drain_time") and not node.sandboxes:
        with suppress(NotFoundError):  # the node was removed after the list
            return client.run(get_node, node.id)
    return node


@command("info", examples=["prismctl node info agent1", "prismctl node info agent1 -o yaml"])
def info(settings: Settings, node: Node) -> None:
    """Show a node with its runtimes and health checks.

    NODE can be a name, an id, or a unique prefix of either.
    """
    lines: list[tuple[str, str]] = []
    with Client(settings.client_config()) as client:
        details = client.run(get_node, node)
        if settings.format is Format.TABLE:
            lines = info_rows(details)
            try:
                lines += health_facts(client.run(get_health, details.id))
            except PrismError as error:
                lines.append(("Health", f"unknown: {error.message}"))
    write_details(settings.format, details, details.name, lines)


@command(
    "top",
    examples=["prismctl node top", "prismctl node top --watch", "prismctl node top -w --every 5s"],
)
def top(settings: Settings, watch: Watch = False, every: Every = None) -> None:
    """Show the current CPU, memory and disk usage of all nodes."""
    name = itemgetter("node_name")
    if watch:
        write_live_tables(settings.format, repeat(settings, measure, every), TOP_COLUMNS, name)
        return
    with Client(settings.client_config()) as client:
        write_list(settings.format, measure(client), TOP_COLUMNS, name)


def measure(client: Client) -> list[dict[str, Any]]:
    """Return the current usage of every node. If a node does not answer, its entry has an error."""
    nodes = sorted(client.run(list_nodes), key=lambda node: name_order(node.name))
    measured = []
    for node, answer in zip(nodes, client.run(measure_nodes, nodes), strict=True):
        data: dict[str, Any] = {"node_name": node.name, "node_id": node.id, "error": None}
        if isinstance(answer, str):
            data["error"] = answer
        else:
            data |= message_to_dict(answer)
        measured.append(data)
    return measured


@command("grant", examples=["prismctl node grant agent1", "prismctl node grant agent1 -o json"])
def grant(settings: Settings, node: Node) -> None:
    """Print a secret with which grpcurl can read the state of a node on the node's own port.

    Nodes accept no tokens. Send this secret as the header `prism-grant`, with `-authority
    NODE.agent.prism`. It allows reflection, and GetHealth and GetResources of NodeService, on this
    node only. It ends with your token, when the agent restarts, or after ten minutes without these
    two calls. Only operators can get it.
    """
    created = run_once(settings, create_node_grant, node)
    write_change(settings.format, created, created.secret)


@command("cordon", examples=["prismctl node cordon agent1"])
def cordon(settings: Settings, node: Node) -> None:
    """Stop placing new sandboxes on a node. Its running sandboxes are not affected."""
    updated = run_once(settings, cordon_node, node)
    write_change(settings.format, updated, updated.name)


@command("uncordon", examples=["prismctl node uncordon agent1"])
def uncordon(settings: Settings, node: Node) -> None:
    """Allow new sandboxes on a node again. This also cancels a drain."""
    updated = run_once(settings, uncordon_node, node)
    write_change(settings.format, updated, updated.name)


@command(
    "drain",
    examples=[
        "prismctl node drain agent1 --deadline 10m --wait",
        "prismctl node drain agent1",
    ],
)
def drain(
    settings: Settings,
    node: Node,
    deadline: Annotated[
        float | None,
        time_option(
            "--deadline",
            "Time until the sandboxes that do not start again are stopped, such as 10m.  "
            "[default: 0s, after a confirmation on a terminal]",
            may_be_zero=True,
        ),
    ] = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait/--no-wait",
            help="Wait until the node is empty and the moved sandboxes are running.",
        ),
    ] = False,
) -> None:
    """Move all sandboxes away from a node, for example before maintenance.

    The node gets no new sandboxes. All sandboxes move to other nodes with their files, and so do
    volumes, snapshots and saved images. With gvisor and vm, programs continue, except with a
    volume or the default image `host`. Sandboxes with `--on-node-loss reschedule` or `restore`
    start again by themselves. All other sandboxes run until the deadline, and then stay stopped
    until `prismctl start`. The command lists everything that cannot move, with the reason. With
    --wait, its exit status is then 1.
    """
    with Client(settings.client_config()) as client:
        before = sandboxes_on(client, node) if wait or not deadline else []
        names = [] if deadline else sandboxes_to_stop(before)
        asks = deadline is None and sys.stdin.isatty() and sys.stderr.isatty()
        if names and asks:
            typer.confirm(f"Stop {describe(names)} now?", abort=True, err=True)
        drained = client.run(drain_node, node, to_duration(deadline))
        if names and not asks:
            print_message(f"stopping {describe(names)}; the files are kept")
        if wait:
            drained = wait_until_empty(
                client, drained.id, Deadline((deadline or 0.0) + client.connection.timeout_s)
            )
            start_deadline = Deadline(client.connection.timeout_s)
            if late := wait_until_started(client, drained.id, before, start_deadline):
                print_message(f"moved, but not running yet: {describe(late)}")
    if drained.only_copies:
        moving = (
            f"{being_copied(drained.moving)}; data that stays" if drained.moving else "this data"
        )
        print_message(
            f"{drained.name} has {only_copy_of(drained.only_copies)}: {moving} is lost if the "
            "machine or its disk does not come back"
        )
    elif drained.moving:
        print_message(f"{drained.name}: {being_copied(drained.moving)}")
    for each in drained.staying:
        print_message(f"stays on {drained.name}: {each}")
    write_change(settings.format, drained, drained.name)
    if wait and (drained.only_copies or drained.staying):
        raise typer.Exit(1)


@command(
    "crash",
    examples=["prismctl node crash agent1", "prismctl node crash agent1 --downtime 5m --yes"],
)
def crash(
    settings: Settings,
    node: Node,
    downtime: Annotated[
        float | None,
        time_option("--downtime", "How long the node stays LOST, from 5s to 1h.  [default: 15s]"),
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for a confirmation.")
    ] = False,
) -> None:
    """Rehearse the loss of a node, to see what it does to your run.

    The node kills the sandboxes of all projects without saving anything, and answers nobody. The
    command returns when the node is LOST, usually after 18 s. Sandboxes with `--on-node-loss
    restore` go on on other nodes. The node comes back by itself, with its disk.
    """
    with Client(settings.client_config()) as client:
        if not yes:
            if not sys.stdin.isatty():
                raise typer.BadParameter(
                    "this needs a confirmation, but standard input is not a terminal; add --yes"
                )
            found = client.run(get_node, node)
            question = f"Crash {found.name}, and kill all its sandboxes ({found.sandboxes})?"
            typer.confirm(question, abort=True, err=True)
            node = found.name
        response = client.run(crash_node, node, to_duration(downtime))
        lost = wait_until_lost(client, node, Deadline(response.silence.ToNanoseconds() / 1e9))
    write_change(settings.format, lost, lost.name)


@command("rm", examples=["prismctl node rm agent1", "prismctl node rm agent1 --force"])
def rm(
    settings: Settings,
    node: Node,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            "-f",
            help="Also remove a node that still runs, or that has the only copy of anything.",
        ),
    ] = False,
) -> None:
    """Remove a LOST node from the cluster, and lock it out.

    Its certificate is refused from now on, and so is the invitation that it used to join. To add
    the machine again: prismctl invite agent. Its sandboxes stay LOST; to delete them: prismctl rm.
    The machine of a node group is stopped, with all its data.
    """
    with Client(settings.client_config()) as client:
        lost = list(client.run(get_node, node).only_copies) if force else []
        client.run(delete_node, node, force=force)
    if lost:
        print_message(f"the cluster has lost {only_copy_of(lost)}")
    write_removed(settings.format, [node])
