"""Docker's networks. Each one maps to a private network of sandboxes."""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from prism_cli.docker.http import DockerError, refuse
from prism_cli.docker.values import find_by_prefix, new_id

#: Networks with the same value of this label are combined at once: later may be too late.
_PROJECT_LABEL: Final = "com.docker.compose.project"


@dataclass(eq=False, slots=True)
class Network:
    """A network.

    Attributes:
        private: Name of the private network of which it is a segment. Empty for Docker's own
            networks, whose containers do not reach each other, and so can be on any nodes.
        is_internal: Whether it gives no access to other machines.
        is_used: Whether a sandbox was created with its `private`, which then cannot change.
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
        own = Network("bridge"), Network("none", is_internal=True, driver="null")
        self.by_id = {each.id: each for each in own}

    def find(self, reference: str) -> Network:
        """Return a network by its name, its id or the beginning of its id."""
        named = (each for each in self.by_id.values() if each.name == reference)
        found = next(named, None) or find_by_prefix(self.by_id, reference)
        if found is None:
            raise DockerError(404, f"network {reference} not found")
        return found

    def add(self, network: Network) -> None:
        """Add a network."""
        if any(each.name == network.name for each in self.by_id.values()):
            raise DockerError(409, f"network with name {network.name} already exists")
        project = network.labels.get(_PROJECT_LABEL)
        same = (it for it in self.by_id.values() if it.labels.get(_PROJECT_LABEL, "") == project)
        network.private = next((each.private for each in same), f"docker-{network.id[:24]}")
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
