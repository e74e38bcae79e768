"""The commands of `prismctl peer`, for the control nodes that hold the replicated state."""

from typing import Annotated

import typer
from prism.cluster.v1 import cluster_pb2

from prism_cli.calls import call
from prism_cli.cluster.views import PEER_COLUMNS, PEER_FACTS
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import write_change, write_list, write_one


@command("ls", examples=["prismctl peer ls", "prismctl --api node2:8008 peer ls"])
def ls(settings: Settings) -> None:
    """List the control nodes, as seen by the control node that answers.

    This also works if the cluster has no leader.
    """
    peers = _list_peers(settings)
    write_list(settings.format, peers, PEER_COLUMNS, lambda peer: str(peer.name), by_name=True)


@command("info", examples=["prismctl peer info node1", "prismctl peer info node1 -o json"])
def info(
    settings: Settings,
    peer: Annotated[str, typer.Argument(metavar="PEER", help="Name, id, or a unique prefix.")],
) -> None:
    """Show a control node."""
    found = _find(_list_peers(settings), peer)
    write_one(settings.format, found, found.name, PEER_FACTS)


@command("add", examples=["prismctl peer add node4:4200"])
def add(
    settings: Settings,
    address: Annotated[
        str, typer.Argument(metavar="HOST:PORT", help="Raft address of the new control node.")
    ],
) -> None:
    """Add a control node to the cluster.

    Use this for a control node that was started with --join, but without the token of `prismctl
    invite control-node`, and so waits. Whoever answers at this address gets the key of the
    cluster's certificate authority and a copy of the state, and then becomes a voter.
    """
    request = cluster_pb2.AddPeerRequest(raft_address=address)
    peer = call(settings, lambda stubs: stubs.cluster.AddPeer, request)
    write_one(settings.format, peer, peer.name, PEER_FACTS)


@command("rm", examples=["prismctl peer rm node2"])
def rm(
    settings: Settings,
    peer: Annotated[str, typer.Argument(metavar="PEER", help="Exact name or id.")],
) -> None:
    """Remove a control node from the cluster.

    The node may be stopped, and it may be the leader. Afterwards, stop its prismd and delete its
    data directory.
    """
    request = cluster_pb2.RemovePeerRequest(peer=peer)
    call(settings, lambda stubs: stubs.cluster.RemovePeer, request)
    write_change(settings.format, {"peer": peer}, peer)


@command(
    "transfer-leader",
    examples=["prismctl peer transfer-leader", "prismctl peer transfer-leader node2"],
)
def transfer_leader(
    settings: Settings,
    peer: Annotated[
        str,
        typer.Argument(metavar="[PEER]", help="Exact name or id.  [default: the most up to date]"),
    ] = "",
) -> None:
    """Transfer leadership to another control node, for example before maintenance."""
    request = cluster_pb2.TransferLeadershipRequest(peer=peer)
    answer = call(settings, lambda stubs: stubs.cluster.TransferLeadership, request)
    names = {one.id: one.name for one in _list_peers(settings)}
    name = names.get(answer.leader_id, answer.leader_id)
    write_change(settings.format, {"leader_id": answer.leader_id, "leader_name": name}, name)


def _list_peers(settings: Settings) -> list[cluster_pb2.Peer]:
    request = cluster_pb2.ListPeersRequest()
    return list(call(settings, lambda stubs: stubs.cluster.ListPeers, request).peers)


def _find(peers: list[cluster_pb2.Peer], text: str) -> cluster_pb2.Peer:
    for peer in peers:
        if text in (peer.id, peer.name):
            return peer
    matches = [peer for peer in peers if peer.id.startswith(text) or peer.name.startswith(text)]
    names = ", ".join(peer.name for peer in matches or peers)
    if not matches:
        raise CliError(f"PEER: there is no control node {text!r}; use one of: {names}")
    if len(matches) > 1:
        raise CliError(f"PEER: {text!r} matches more than one control node: {names}")
    return matches[0]
