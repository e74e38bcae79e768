"""Docker's networks. Each one maps to a private network of sandboxes."""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from prism_cli.docker.http import DockerError, refuse
from prism_cli.docker.values import find_by_prefix, new_id

#: Networks with the same value of this label share a private network from their creation, because
#: networks cannot be combined once both are in use.
_PROJECT_LABEL: Final = "com.docker.compose.project"


@dataclass(eq=False, slots=True)
class Network:
    """A network.

    Attributes:
        private: The name of the private network of which this network is a segment. It is empty for
            Docker's built-in networks, whose containers cannot reach each other and so can run on
            any node.
        is_internal: Whether the network blocks access to other machines.
        is_used: Whether a sandbox was created in this network. After that, `private` cannot change.
    """

    name: str
    private: str = ""
    is_internal: bool = False
    driver: str = "bridge"
    labels: dict[str, str] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    is_attachable: bool = False
    is_used: bool = False
    id: str = field(default_factory=new_id)
    create_ns: int = field(default_factory=time.time_ns)


class Networks:
    """The networks of one engine.

    Attributes:
        by_id: All networks.
    """

    def __init__(self) -> None:
        built_in = Network("bridge"), Network("none", is_internal=True, driver="null")
        self.by_id = {each.id: each for each in built_in}

    def find(self, reference: str) -> Network:
        """Return a network by its name, its id or the beginning of its id."""
        named = (each for each in self.by_id.values() if each.name == reference)
        network = next(named, None) or find_by_prefix(self.by_id, reference)
        if network is None:
            raise DockerError(404, f"network {reference} not found")
        return network

    def add(self, network: Network) -> None:
        """Add a network."""
        if any(each.name == network.name for each in self.by_id.values()):
            raise DockerError(409, f"network with name {network.name} already exists")
        project = network.labels.get(_PROJECT_LABEL) or None
        same_project = (
            it for it in self.by_id.values() if it.labels.get(_PROJECT_LABEL, "") == project
        )
        network.private = next((each.private for each in same_project), f"docker-{network.id[:24]}")
        self.by_id[network.id] = network

    def combine(self, networks: Iterable[Network]) -> None:
        """Make networks segments of one private network, since a container is on all of them."""
        names = {each.private for each in networks} - {""}
        parts = [each for each in self.by_id.values() if each.private in names]
        used = {each.private for each in parts if each.is_used}
        if len(used) > 1:
            why = "connect the container to both before the first container of one of them starts"
            raise refuse("joining two networks that are in use", why)
        for each in parts:
            each.private = min(used or names)
