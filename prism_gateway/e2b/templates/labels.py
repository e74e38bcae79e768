"""Reads the properties of a template from the configuration of its image.

Anybody can make an image. So only the known fields are read, and a large configuration costs no
memory.
"""

import base64
import binascii
from typing import Final

import msgspec

from prism_contract.errors import InvalidArgumentError
from prism_gateway.json_limits import parse_json

#: The image label with the properties of a template that images have no fields for.
LABEL: Final = "e2b.template"


class Details(msgspec.Struct, frozen=True, omit_defaults=True):
    """The properties of an E2B template that images have no fields for.

    Attributes:
        cpu: Cores of its sandboxes; None means the default.
        memory: Their memory in MiB; None means the default.
        build: Id of the build that has made the image.
        start: Command that starts its program.
        ready: Command that succeeds when the program is ready.
        cpu_max: Maximum number of cores that a client can ask for; None means that only quotas
            limit them.
        memory_max: Maximum memory that a client can ask for, in MiB; None means that only quotas
            limit it.
        disk: Minimum free disk space of its sandboxes in MiB; None means the default.
        has_directory: Whether the template has set the working directory of the image.
        start_user: User of an inherited start command; empty means the user of the image.
        start_directory: Its working directory; empty means that of the image.
    """

    cpu: int | None = None
    memory: int | None = None
    build: str = ""
    start: str = ""
    ready: str = ""
    cpu_max: int | None = None
    memory_max: int | None = None
    disk: int | None = None
    has_directory: bool = False
    start_user: str = ""
    start_directory: str = ""


class TemplateImage(msgspec.Struct, frozen=True):
    """The settings of an image that matter for templates.

    Attributes:
        details: The contents of its label; None means that the image is not a template.
        user: Its user; empty means root.
        directory: Where its commands begin; empty: in the root directory.
    """

    details: Details | None = None
    user: str = ""
    directory: str = ""


class _Labels(msgspec.Struct):
    template: str = msgspec.field(name=LABEL, default="")


class _Settings(msgspec.Struct, rename="pascal"):
    labels: _Labels | None = None
    user: str | None = None
    working_dir: str | None = None


class _Config(msgspec.Struct):
    config: _Settings | None = None


def write_label(details: Details) -> str:
    """Return the value of the label."""
    return base64.urlsafe_b64encode(msgspec.json.encode(details)).decode()


def read_image(config_json: str) -> TemplateImage:
    """Parse the configuration of an image."""
    try:
        image = parse_json(config_json.encode() or b"{}", msgspec.json.Decoder(_Config).decode)
    except InvalidArgumentError:
        return TemplateImage()
    settings = image.config or _Settings()
    details = None
    if settings.labels is not None and (label := settings.labels.template):
        try:
            details = parse_json(
                base64.urlsafe_b64decode(label), msgspec.json.Decoder(Details).decode
            )
        except (InvalidArgumentError, binascii.Error, ValueError):
            details = None
    return TemplateImage(details, settings.user or "", settings.working_dir or "")
