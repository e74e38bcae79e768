"""An image in a worker. The agent mounts its layers, and no others."""

from pathlib import Path
from typing import Self

from prism_agent.data.images.image import Image, ImageConfig, MountedLayer
from prism_agent.data.workers.jobs import Descriptor, Form, Grant, form_of, request


class LayerAccess(Grant):
    """Lets a job read one layer. It is a `MountedLayer` too."""

    def __init__(self, layer: MountedLayer) -> None:
        self._layer = layer
        self.subject = layer.blob

    # A comparison skips the directories that two images have from equal layers.
    def __eq__(self, other: object) -> bool:
        return isinstance(other, LayerAccess) and other.subject == self.subject

    def __hash__(self) -> int:
        return hash(self.subject)

    @property
    def blob(self) -> str:
        """The id of the layer's blob."""
        return self.subject

    @request
    def mount(self) -> Descriptor:
        """Call `MountedLayer.mount`."""
        return Descriptor(self._layer.mount())

    @request
    def open_device(self) -> Descriptor:
        """Call `MountedLayer.open_device`."""
        return Descriptor(self._layer.open_device())


@form_of(Image)
class ImageForm(Form):
    """The files and the settings of an `Image`, without the snapshot on top of it."""

    reference: str
    digest: str
    #: Each layer is either a directory or a blob.
    layers: list[tuple[Path | None, LayerAccess | None]]
    config: ImageConfig
    directories: dict[str, Path]
    content_digest: str

    @classmethod
    def of(cls, image: Image) -> Self:
        """Describe an image."""
        return cls(
            image.reference,
            image.digest,
            [
                (it, None) if isinstance(it, Path) else (None, LayerAccess(it))
                for it in image.layers
            ],
            image.config,
            dict(image.directories),
            image.content_digest,
        )

    def build(self) -> Image:
        """Return the image for a job."""
        layers = tuple(it for either in self.layers for it in either if it is not None)
        return Image(
            self.reference, self.digest, layers, self.config, self.directories, self.content_digest
        )
