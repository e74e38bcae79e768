"""What the sandboxes of a node are started with."""

from collections.abc import Mapping
from dataclasses import dataclass

from prism_agent.data.images.source import ImageSource
from prism_agent.devices.pool import DevicePool
from prism_agent.runtime.base import Runtime
from prism_agent.secrets.store import SecretStore


@dataclass(frozen=True, slots=True)
class Supplies:
    """What a start needs beside the spec of its sandbox.

    Attributes:
        runtimes: The runtimes that work on this node, by name, best first.
        images: The images and snapshots of this node.
        secrets: The secrets of the sandboxes.
        devices: The devices that sandboxes can have.
    """

    runtimes: Mapping[str, Runtime]
    images: ImageSource
    secrets: SecretStore
    devices: DevicePool
