"""Removes a control node together with the node of the agent that its prismd has started."""

import re
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from prism.cluster.v1 import cluster_pb2

from prism_contract.errors import NotFoundError, NotLeaderError, PrismError, WrongStateError
from prism_control.calls.forward import SAFE_TO_RESEND
from prism_control.raft.types import Member, MemberId
from prism_control.state.commands import Command, CordonNode, RemoveNode
from prism_control.state.machine import Machine
from prism_control.state.nodes import CONTROL_NODE_LABEL, NodeRow, NodeState
from prism_control.state.only_copies import only_copy_of
from prism_daemon_base import caller

#: A refusal names this many sandboxes, and only counts the others.
_NAMES_MAX: Final = 5
_MEMBER_ID: Final = re.compile("[0-9a-f]{16}")


class Members(Protocol):
    """Changes the membership of the cluster. Works only on the leader."""

    def find(self, reference: str) -> Member:
        """Return a member by id or name, or raise NotFoundError."""

    def is_me(self, member: Member) -> bool:
        """Return whether a member is this control node."""

    async def add(self, raft_address: str) -> Member:
        """Add the control node that waits at a Raft address."""

    async def remove(self, reference: str) -> None:
        """Remove a member by id or name."""

    async def transfer(self, reference: str) -> MemberId:
        """Make a member the leader, by id or name ("": the most up to date); return its id."""


async def remove_member(
    request: cluster_pb2.DeleteControlNodeRequest,
    members: Members,
    machine: Callable[[], Machine],
    commit: Callable[[Command], Awaitable[object]],
) -> None:
    """Remove a member and then its node. If the member is gone already, remove only the node.

    Raises:
        NotFoundError: There is neither such a member nor its node.
        NotLeaderError: The leader was to be removed. Its successor must serve the request.
        WrongStateError: The node has sandboxes or data, or the cluster needs the member. Or the
            request has an id, and the leader has changed between the two removals.
    """
    member = _find(members, request.control_node)
    name = request.control_node if member is None else member.name
    node = machine().node(name)
    # The lookup also accepts the id of a node, whose control node may still be a member.
    is_own = node is not None and node.name == name and node.label(CONTROL_NODE_LABEL) is not None
    if node is None or not is_own or request.keep_node:
        if member is None and not request.keep_node:
            _check_no_node_left(request.control_node, members, machine())
        await members.remove(request.control_node)
        return
    if not request.force:
        _check_empty(machine(), node, "nothing was removed")
    if member is not None:
        if members.is_me(member):
            # A leader that has removed itself could not remove the node any more.
            await members.transfer("")
            raise NotLeaderError("this control node has handed over its leadership")
        await members.remove(request.control_node)
    try:
        if not request.force:
            await commit(CordonNode(node.id, cordoned=True))
            _check_empty(machine(), node, "only the control node was removed")
        await commit(RemoveNode(node.id, force=True))
    except PrismError as error:
        if request.control_node == name or error.reason not in SAFE_TO_RESEND:
            raise
        # The id of the member is gone, so the next leader could not find the node.
        raise WrongStateError(
            f"the control node was removed, but the node of its agent may be left: if `prismctl "
            f"node ls` shows it, run `prismctl control-node rm {name}`"
        ) from error


def _find(members: Members, reference: str) -> Member | None:
    try:
        return members.find(reference)
    except NotFoundError:
        return None


def _check_no_node_left(reference: str, members: Members, machine: Machine) -> None:
    """Fail a retry by id if an earlier attempt may have removed the member, but not its node.

    Nothing links the id to a node any more. A node without a member may also have been kept with
    --keep-node, so the operator must decide.
    """
    if caller.retry_age_ms() is None or not _MEMBER_ID.fullmatch(reference):
        return
    own = (row.name for row in machine.nodes() if row.label(CONTROL_NODE_LABEL) is not None)
    if names := sorted(name for name in own if _find(members, name) is None):
        raise WrongStateError(
            f"control node {reference} is not in the cluster, but the node of its agent may be "
            f"left: if it is among the nodes whose control node is gone ({', '.join(names)}), run "
            "`prismctl control-node rm NAME`"
        )


def _check_empty(machine: Machine, node: NodeRow, outcome: str) -> None:
    """Refuse the removal of a node that has sandboxes, or the only copy of anything."""
    facts = []
    is_lost = node.state is NodeState.LOST
    rows = (*machine.sandboxes_on(node.id), *machine.lost_on(node.id))
    if names := sorted(row.name for row in rows):
        more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
        facts.append(f"sandboxes ({', '.join(names[:_NAMES_MAX])}{more})")
    if only_copies := machine.only_copies().on(node):
        facts.append(only_copy_of(only_copies))
    if not facts:
        return
    advice = (
        "use --keep-node if its disk may come back"
        if is_lost
        else f"empty it first with `prismctl node drain {node.name} --deadline 10m --wait`"
    )
    raise WrongStateError(
        f"the agent of {node.name} has {', and '.join(facts)}, so {outcome}: {advice}, or use "
        "--force to give all of that up"
    )
