"""Helpers of `prismctl node drain` and `crash`."""

import time
from collections.abc import Sequence
from typing import Final

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import spinner
from prism_client.aio.operations.nodes import get_node
from prism_client.aio.watching import list_sandboxes
from prism_client.failures import Deadline
from prism_client.sync.client import Client
from prism_contract.errors import PermissionDeniedError

#: Interval between two checks of the node.
_POLL_INTERVAL_S: Final = 0.5
#: A message names this many sandboxes, and only counts the others.
_NAMES_MAX: Final = 5


#: The states in which a drain has programs to end.
_RUNNING: Final = (
    pb.SANDBOX_STATE_SCHEDULED,
    pb.SANDBOX_STATE_STARTING,
    pb.SANDBOX_STATE_READY,
    pb.SANDBOX_STATE_PAUSED,
)
#: The states of a moved sandbox before it runs again. A sandbox is briefly QUEUED after a
#: move. PENDING is not included, because it means that no node was found.
_ARRIVING: Final = (pb.SANDBOX_STATE_QUEUED, pb.SANDBOX_STATE_SCHEDULED, pb.SANDBOX_STATE_STARTING)


def sandboxes_on(client: Client, node: str) -> Sequence[pb.Sandbox]:
    """Return the sandboxes of all projects on a node that is about to be drained.

    Raises:
        PermissionDeniedError: The caller is not an operator. The message names the drain, because
            the user has not asked for a list.
    """
    request = pb.ListSandboxesRequest(node=node, all_projects=True)
    try:
        return client.run(list_sandboxes, request)[0]
    except PermissionDeniedError as error:
        raise PermissionDeniedError("only operators can drain a node") from error


def sandboxes_to_stop(sandboxes: Sequence[pb.Sandbox]) -> list[str]:
    """Return the names of the sandboxes that a drain stops, and does not start again."""
    return [one.name for one in sandboxes if one.state in _RUNNING and not _starts_again(one)]


def _starts_again(sandbox: pb.Sandbox) -> bool:
    moves = sandbox.spec.on_node_loss in (pb.ON_NODE_LOSS_RESCHEDULE, pb.ON_NODE_LOSS_RESTORE)
    return moves or sandbox.can_save_memory


def describe(names: Sequence[str]) -> str:
    """Return the number of sandboxes and the first few names, for example `2 sandboxes (a, b)`."""
    more = ", …" if len(names) > _NAMES_MAX else ""
    noun = "sandbox" if len(names) == 1 else "sandboxes"
    return f"{len(names)} {noun} ({', '.join(names[:_NAMES_MAX])}{more})"


def only_copy_of(names: Sequence[str]) -> str:
    """Return `only_copies` of a node as a part of a sentence."""
    return f"the only copy of {', '.join(names)}"


def being_copied(count: int) -> str:
    """Return `moving` of a node as a part of a sentence."""
    return f"{'1 item is' if count == 1 else f'{count} items are'} moving to other nodes"


def wait_until_lost(client: Client, node: str, silence: Deadline) -> node_pb2.Node:
    """Wait until a node that has crashed is LOST. Return the node.

    Raises:
        CliError: The downtime has ended first, for example because a new leader reset its timer.
    """
    with spinner(f"waiting until the cluster has lost {node}"):
        while True:
            found = client.run(get_node, node)
            if found.state == node_pb2.NODE_STATE_LOST:
                return found
            if not silence.left_s:
                raise CliError(f"{node} has crashed, but is back before its loss: raise --downtime")
            time.sleep(_POLL_INTERVAL_S)


def wait_until_empty(client: Client, node_id: str, deadline: Deadline) -> node_pb2.Node:
    """Wait until a node has no sandboxes and its data is on other nodes. Return the node.

    Raises:
        CliError: The node is not empty at the deadline, it is LOST, or it was uncordoned.
    """
    with spinner("draining") as show:
        while True:
            node = client.run(get_node, node_id)
            if node.state == node_pb2.NODE_STATE_LOST:
                raise CliError(f"{node.name} is LOST; its sandboxes may still run when it returns")
            if not node.cordoned:
                raise CliError(f"the drain was cancelled: {node.name} is not cordoned any more")
            if not node.sandboxes and not node.moving:
                return node
            if not deadline.left_s:
                remaining = f"{node.sandboxes} sandboxes" if node.sandboxes else "data to move"
                raise CliError(
                    f"{node.name} still has {remaining} after {deadline.time_s:g} s; the drain "
                    f"continues: prismctl node info {node.name}"
                )
            moving = f"; {being_copied(node.moving)}" if node.moving else ""
            show(f"{node.name}: {node.sandboxes} sandboxes left{moving}")
            time.sleep(_POLL_INTERVAL_S)


def wait_until_started(
    client: Client, node_id: str, before: Sequence[pb.Sandbox], deadline: Deadline
) -> list[str]:
    """Wait until the moved sandboxes run again. Return those that are late or have no node.

    `before` has the node's sandboxes before the drain.
    """
    ids = {one.id for one in before}
    request = pb.ListSandboxesRequest(
        states=(*_ARRIVING, pb.SANDBOX_STATE_PENDING), all_projects=True
    )
    with spinner("starting") as show:
        while ids:
            sandboxes, _ = client.run(list_sandboxes, request)
            moved = [one for one in sandboxes if one.id in ids and one.node_id != node_id]
            names = [one.name for one in moved]
            if not any(one.state in _ARRIVING for one in moved) or not deadline.left_s:
                return names
            show(f"waiting for the start of {describe(names)}")
            time.sleep(_POLL_INTERVAL_S)
    return []
