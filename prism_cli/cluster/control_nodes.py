"""The commands of `prismctl control-node`, for the control nodes that hold the replicated state."""

from operator import attrgetter
from typing import Annotated

import typer
from prism.cluster.v1 import cluster_pb2

from prism_cli.calls import run_once
from prism_cli.cluster.views import CONTROL_NODE_COLUMNS, CONTROL_NODE_FACTS, ERROR_COLUMN
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import (
    name_order,
    write_change,
    write_list,
    write_live_tables,
    write_one,
)
from prism_cli.watching import Every, Watch, repeat
from prism_client.aio.operations.cluster import (
    add_control_node,
    delete_control_node,
    list_control_nodes,
    transfer_leadership,
)
from prism_client.sync.client import Client


@command(
    "ls",
    examples=[
        "prismctl control-node ls",
        "prismctl control-node ls --watch",
        "prismctl --api node2:8008 control-node ls",
    ],
)
def ls(settings: Settings, watch: Watch = False, every: Every = None) -> None:
    """List the control nodes, and why some are unreachable.

    A control node is reachable if it acknowledges the entries of the leader. This also works if the
    cluster has no leader: then it shows the connections of the control node that answers.
    """
    name = attrgetter("name")
    with_errors = (*CONTROL_NODE_COLUMNS, ERROR_COLUMN)
    if watch:
        write_live_tables(settings.format, repeat(settings, _read_nodes, every), with_errors, name)
        return
    nodes = _list_nodes(settings)
    columns = with_errors if any(node.error for node in nodes) else CONTROL_NODE_COLUMNS
    write_list(settings.format, nodes, columns, name)


@command(
    "info",
    examples=["prismctl control-node info node1", "prismctl control-node info node1 -o json"],
)
def info(
    settings: Settings,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Name, id, or a unique prefix.")],
) -> None:
    """Show a control node."""
    control_node = _find(_list_nodes(settings), node)
    write_one(settings.format, control_node, control_node.name, CONTROL_NODE_FACTS)


@command("add", examples=["prismctl control-node add node4:4200"])
def add(
    settings: Settings,
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Raft address of the new control node.")
    ],
) -> None:
    """Add a control node to the cluster.

    Use this for a control node that is waiting because it was started with --join, but without the
    token from `prismctl invite control-node`. The server at this address gets the key of the
    cluster's certificate authority and a copy of the state, and then becomes a voter.
    """
    node = run_once(settings, add_control_node, address)
    write_one(settings.format, node, node.name, CONTROL_NODE_FACTS)


@command("rm", examples=["prismctl control-node rm node2"])
def rm(
    settings: Settings,
    node: Annotated[str, typer.Argument(metavar="NODE", help="Exact name or id.")],
    force: Annotated[
        bool,
        typer.Option("--force", "-f", help="Give up the sandboxes and the data of its agent."),
    ] = False,
    keep_node: Annotated[
        bool, typer.Option("--keep-node", help="Leave the node of its agent in the cluster.")
    ] = False,
) -> None:
    """Remove a control node from the cluster.

    The control node may be stopped, and it may be the leader. If its prismd runs an agent, that
    node is removed too. If the node has sandboxes or the only copy of anything, the command lists
    them, and removes nothing. Afterwards, stop the prismd and delete its data directory.
    """
    if force and keep_node:
        raise typer.BadParameter("--force cannot be used with --keep-node")
    run_once(settings, delete_control_node, node, force=force, keep_node=keep_node)
    write_change(settings.format, {"control_node": node}, node)


@command(
    "transfer-leader",
    examples=[
        "prismctl control-node transfer-leader",
        "prismctl control-node transfer-leader node2",
    ],
)
def transfer_leader(
    settings: Settings,
    node: Annotated[
        str,
        typer.Argument(metavar="[NODE]", help="Exact name or id.  [default: the most up to date]"),
    ] = "",
) -> None:
    """Transfer leadership to another control node, for example before maintenance."""
    leader_id = run_once(settings, transfer_leadership, node)
    names = {one.id: one.name for one in _list_nodes(settings)}
    name = names.get(leader_id, leader_id)
    write_change(settings.format, {"leader_id": leader_id, "leader_name": name}, name)


def _list_nodes(settings: Settings) -> list[cluster_pb2.ControlNode]:
    with Client(settings.client_config()) as client:
        return _read_nodes(client)


def _read_nodes(client: Client) -> list[cluster_pb2.ControlNode]:
    return sorted(client.run(list_control_nodes), key=lambda node: name_order(node.name))


def _find(nodes: list[cluster_pb2.ControlNode], text: str) -> cluster_pb2.ControlNode:
    for node in nodes:
        if text in (node.id, node.name):
            return node
    matches = [node for node in nodes if node.id.startswith(text) or node.name.startswith(text)]
    names = ", ".join(node.name for node in matches or nodes)
    if not matches:
        raise CliError(f"NODE: there is no control node {text!r}; use one of: {names}")
    if len(matches) > 1:
        raise CliError(f"NODE: {text!r} matches more than one control node: {names}")
    return matches[0]
