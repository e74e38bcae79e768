"""The settings of a node's images."""

from dataclasses import dataclass, field
from pathlib import Path

from prism_agent.images.errors import ImageDeniedError
from prism_agent.images.registries import Registries
from prism_common.image_names import ImageName


@dataclass(frozen=True, slots=True)
class ImageSettings:
    """Settings of a node's images.

    Attributes:
        registries: Which registries to use, and how.
        credentials: File with credentials, in the format of Docker's config.json.
        disk_bytes: Disk space for images; None: half of the disk.
        copies: The repositories with copies of the images and snapshots of all projects
            (`--registry`). No user may pull from there.
    """

    registries: Registries = field(default_factory=Registries)
    credentials: Path | None = None
    disk_bytes: int | None = None
    copies: tuple[str, ...] = ()

    def check_allowed(self, name: ImageName) -> None:
        """Check that users may pull images of this name.

        Raises:
            ImageDeniedError: They may not.
        """
        if f"{name.registry}/{name.repository}".lower() in self.copies:
            raise ImageDeniedError(
                f"image {name}: this repository has copies from all projects: use the name that "
                "the image has in the cluster",
                reason="REGISTRY_NOT_ALLOWED",
            )
        self.registries.check_allowed(name)
