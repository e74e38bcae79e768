"""Names of templates, which are names of images or snapshots in Prism."""

from typing import Final

from prism_contract.image_names import DOCKER_HUB, parse_image

#: The default tag of a template in E2B, and the default tag of an image.
DEFAULT_TAG: Final = "default"
_IMAGE_TAG: Final = "latest"


def to_snapshot(text: str) -> str:
    """Return the name of a snapshot in Prism. E2B also allows capital letters and underscores."""
    return text.lower().replace("_", "-")


def to_image(template: str, tag: str = "") -> str:
    """Return the complete reference of the image for a template.

    Args:
        template: Its name, which can have a tag.
        tag: Another tag; empty means the tag in the name.

    Raises:
        InvalidArgumentError: This cannot be the name of an image.
    """
    name = f"{without_tag(template)}:{tag}" if tag else template
    if name.endswith(f":{DEFAULT_TAG}"):
        name = f"{name.removesuffix(DEFAULT_TAG)}{_IMAGE_TAG}"
    return str(parse_image(name))


def without_tag(template: str) -> str:
    """Return the name of a template without its tag."""
    name, _, last = template.rpartition(":")
    return template if not name or "/" in last else name


def split_reference(reference: str) -> tuple[str, str]:
    """Return the template name and tag of an image; empty strings if it is not a template's.

    Args:
        reference: The complete reference of the image.
    """
    image = parse_image(reference)
    if image.registry != DOCKER_HUB or not image.tag:
        return "", ""
    tag = DEFAULT_TAG if image.tag == _IMAGE_TAG else image.tag
    return image.repository.removeprefix("library/"), tag
