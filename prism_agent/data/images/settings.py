"""The settings of a node's images."""

from dataclasses import dataclass, field
from pathlib import Path

from prism_agent.data.images.registries import Registries


@dataclass(frozen=True, slots=True)
class ImageSettings:
    """Settings of a node's images.

    Attributes:
        registries: Which registries to use, and how.
        credentials: File with credentials, in the format of Docker's config.json.
    """

    registries: Registries = field(default_factory=Registries)
    credentials: Path | None = None
