"""The row of a node, its labels, and what it reports about its runtimes and objects.

See `state.model` before you change a row.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from typing import Final

from msgspec import Struct

from prism_contract import names
from prism_control.state.specs import (
    Pairs,
    ResourceAmounts,
)
from prism_daemon_base.capabilities import Capability


class NodeState(enum.IntEnum):
    """The state of a node in the control plane; same numbers as prism.node.v1.NodeState."""

    #: Its heartbeats arrive in time.
    READY = 1
    #: Heartbeats are missing; it gets no new sandboxes.
    SUSPECT = 2
    #: Its lease has expired.
    LOST = 3


#: Node label that says whether the node accepts sandboxes with a network. The value is
#: EGRESS_READY, or the reason why not.
EGRESS_LABEL: Final = "prism/egress"

EGRESS_READY: Final = "ready"

#: Prefix of the node labels that list the images of a node, except `host`. The short reference of
#: the image follows.
IMAGE_LABEL: Final = "prism/image/"

#: Node label: the agent can pull images.
PULLS_IMAGES_LABEL: Final = "prism/pulls-images"

#: Node label: the agent can start sandboxes from the snapshots of all other nodes.
SNAPSHOTS_LABEL: Final = "prism/snapshots"

#: Node label: the object store that the agent has, as BUCKET[/PREFIX].
OBJECT_STORE_LABEL: Final = "prism/object-store"

#: Selects one node, by id in a stored spec. The scheduler adds this label to every node.
NODE_LABEL: Final = names.NODE_LABEL

#: Node label: the agent can connect sandboxes by private networks.
PRIVATE_NETWORKS_LABEL: Final = "prism/private-networks"

#: Node label: the id of the directory with network volumes that the node has.
NETWORK_VOLUMES_LABEL: Final = "prism/network-volumes"

#: Node label: the control node of the same name has started the agent, and stops it at its own end.
CONTROL_NODE_LABEL: Final = "prism/of-control-node"

#: Node label: the agent has a certificate with the name of this node, so only an agent with such a
#: certificate may register under this name. The value is the admission in the certificate.
CERTIFIED_LABEL: Final = "prism/certified"


class RuntimeRow(Struct, frozen=True, array_like=True, gc=False):
    """The status of one runtime on a node; see prism.node.v1.RuntimeStatus."""

    name: str
    ready: bool
    message: str = ""
    version: str = ""
    capabilities: tuple[str, ...] = ()
    memory_format: str = ""


class ReportedObject(Struct, frozen=True, array_like=True, gc=False):
    """An object that a node reports; see prism.agent.v1.ReportedObject."""

    reference: str
    is_partial: bool = False
    size_bytes: int | None = None
    is_only_size: bool = False
    digest: str = ""


class Inventory(Struct, frozen=True, array_like=True, gc=False):
    """The snapshots and images on a node that concern the catalogue, including replicas.

    Attributes:
        unlisted: The number of complete objects that did not fit into `listed`.
    """

    listed: tuple[ReportedObject, ...] = ()
    unlisted: int = 0


EMPTY_INVENTORY: Final = Inventory()


class Home(Struct, frozen=True, array_like=True, gc=False):
    """The data directory of a node; see `home_id` and `lock_id` in prism.agent.v1.Register."""

    id: str = ""
    lock_id: str = ""


NO_HOME: Final = Home()
#: The first command version with the generations of data directories.
GENERATIONS_VERSION: Final = 3
#: The first command version with `NodeRow.last_loss_ms`.
LAST_LOSS_VERSION: Final = 3


class RecordGenerations(Struct, frozen=True, array_like=True, gc=False, tag=115):
    """Raises `NodeRow.generation`. Result: Applied; an old incarnation is ignored.

    Attributes:
        items: For each node: its id, its incarnation and its generation.
    """

    items: tuple[tuple[str, str, int], ...]


class NodeRow(Struct, frozen=True, array_like=True, gc=False):
    """One node. `Machine.allocated` returns its allocated resources.

    Attributes:
        incarnation: Random text that identifies the agent process; it changes with each restart.
        lease_ms: Duration of the lease that the node has received. It is stored so that a new
            leader waits as long as its predecessor had promised.
        heartbeat_ms: Heartbeat interval that the node has received.
        last_seen_ms: When a leader last heard from the node, as of the last change of this row.
        drain_ms: If the node is draining: when its remaining sandboxes are stopped; otherwise 0.
        log_key: The public key with which it signs its logs.
        cordoned_by_operator: Whether `CordonNode` has cordoned it, and not only its node group.
        home: Tells its data directory from copies.
        generation: Its data directory has at least this generation, unless it is an outdated copy.
        last_loss_ms: When it last became LOST; 0 if never.
    """

    id: str
    name: str
    state: NodeState
    incarnation: str
    address: str
    capacity: ResourceAmounts
    runtimes: tuple[RuntimeRow, ...]
    labels: Pairs
    version: str
    lease_ms: int
    heartbeat_ms: int
    revision: int
    create_ms: int
    last_seen_ms: int
    cordoned: bool = False
    drain_ms: int = 0
    log_key: bytes = b""
    cordoned_by_operator: bool = False
    home: Home = NO_HOME
    generation: int = 0
    last_loss_ms: int = 0

    @property
    def ignores_write_conditions(self) -> bool:
        """Whether its agent is too old for `if_sha256` and `if_missing`, and would just write."""
        return self.version == "0.1.0"

    @property
    def awaits_uncordon(self) -> bool:
        """Whether an operator has cordoned or drained it. Only an operator may end that."""
        return self.cordoned_by_operator or bool(self.drain_ms)

    @property
    def is_certified(self) -> bool:
        """Whether the agent has presented a certificate with the name of this node."""
        return self.label(CERTIFIED_LABEL) is not None

    def label(self, key: str) -> str | None:
        """Return the value of a label. The labels are sorted, and hundreds of them name images."""
        labels = self.labels
        at = bisect_left(self.labels, (key,))
        return labels[at][1] if at < len(labels) and labels[at][0] == key else None


def copy_problem(
    node: NodeRow, home: Home, address: str, *, takes_over: bool, has_session: bool = False
) -> str | None:
    """Return why an agent may be a copy of the one that has a node; None if it may register.

    Args:
        node: The node with the agent's id.
        home: The agent's data directory.
        address: The agent's address.
        takes_over: Whether an operator has moved the node to this agent.
        has_session: Whether the leader has a session with the node. The state does not know that.
    """
    if node.home in (NO_HOME, home):
        return None
    if home.id != node.home.id and not takes_over:
        return (
            f"node {node.name} runs at {node.address}, and the --data-dir of the agent at "
            f"{address} is a copy of its data: stop this agent, and delete the directory; or, if "
            "the other machine is gone, run `prism-agent --take-over` once"
        )
    # After a reboot, the leader may still have the old session, but that session is silent.
    is_alive = has_session and node.state is NodeState.READY
    is_same_host = address.rpartition(":")[0] == node.address.rpartition(":")[0]
    is_reboot = home.id == node.home.id and is_same_host and not is_alive
    if is_reboot or node.state is NodeState.LOST:
        return None
    return (
        f"node {node.name} belongs to the agent at {node.address}, which is {node.state.name}, so "
        f"the agent at {address} waits: if its --data-dir is a copy, stop it, and delete the "
        "directory"
    )


def offers(node: NodeRow, capability: Capability) -> bool:
    """Return whether a working runtime of a node has a capability."""
    return any(each.ready and capability in each.capabilities for each in node.runtimes)


def object_store_of(node: NodeRow) -> str:
    """Return the object store that a node has; empty if there is none."""
    return node.label(OBJECT_STORE_LABEL) or ""
