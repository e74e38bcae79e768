"""The services of a node that are needed to start sandboxes."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeAlias

from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.data.images.source import ImageSource
from prism_agent.linux.devices.pool import DevicePool
from prism_agent.runtime.base import Runtime
from prism_agent.sandboxes.mounts import MountedImages
from prism_agent.secret_store import SecretStore
from prism_agent.storage.record import Record

#: Takes `Record.layers`, and returns `Image.saved`.
StackLayers: TypeAlias = Callable[[Sequence[str]], tuple[MountedLayer, ...]]


@dataclass(frozen=True, slots=True)
class StartDependencies:
    """The runtimes, images, secrets and devices from which sandboxes are started.

    Attributes:
        runtimes: The runtimes that work on this node, by name, best first.
        images: The images and snapshots of this node.
        secrets: The secrets of the sandboxes.
        devices: The devices that sandboxes can have.
        mounted: Finds and fetches the images that sandboxes mount.
    """

    runtimes: Mapping[str, Runtime]
    images: ImageSource
    secrets: SecretStore
    devices: DevicePool
    mounted: MountedImages
    stack: StackLayers = lambda _: ()

    def with_layers(self, image: Image, record: Record) -> Image:
        """Return the image of a sandbox together with the layers below its disk."""
        return replace(image, saved=self.stack(record.layers)) if record.layers else image
