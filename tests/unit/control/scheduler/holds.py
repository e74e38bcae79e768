"""Nodes and sandboxes for tests of the room that the scheduler keeps."""

from prism_control.state import commands as c
from prism_control.state.nodes import NODE_LABEL, PRIVATE_NETWORKS_LABEL
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.specs import PrivateNetwork, ResourceAmounts
from tests.rigs.state_builders import MIB, create, register
from tests.unit.control.scheduler.harness import Leader

NODE = ResourceAmounts(10**6, 1000 * MIB, 10**12, 1000)


def sandbox(key: str, project: str, mib: int, node: str = "", **changes) -> c.CreateSandbox:
    selector = ((NODE_LABEL, node),) if node else ()
    return create(key, project=project, memory_bytes=mib * MIB, node_selector=selector, **changes)


def almost_empty(nodes: int) -> Leader:
    """Return a cluster with one small sandbox of the project `a` on each node."""
    leader = Leader()
    labels = ((PRIVATE_NETWORKS_LABEL, ""),)
    leader.run(*(register(f"n{k}", capacity=NODE, labels=labels) for k in range(nodes)))
    leader.run(*(CreateProject(name, name, NO_QUOTA, 1) for name in "abc"))
    leader.run(*(sandbox(f"service{k}", "a", 10, f"n{k}") for k in range(nodes)))
    assert len(leader.placed()) == nodes
    return leader


def member(key: str, network: str, node: str, needed_mib: int = 990) -> c.CreateSandbox:
    """Return a small sandbox of the project `b` that says that its network needs much more."""
    needed = ResourceAmounts(0, needed_mib * MIB, 0, 2)
    return sandbox(key, "b", 10, node, private=PrivateNetwork(network, needed=needed))
