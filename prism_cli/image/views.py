"""Texts for images: the columns of lists, and the lines of `image info`."""

import shlex
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp
from prism.image.v1 import image_pb2 as pb

from prism_cli.image.copies import COPIES, describe_copies, node_of
from prism_cli.terminal.output import Column, format_age, format_time, titled_lines
from prism_cli.terminal.quantities import format_bytes
from prism_contract.image_names import short_name

#: Number of digits of a digest that lists show, as in Docker.
_DIGITS: Final = 12
#: Maximum number of node names in a list. Above it, only the count is shown.
_NODES_MAX: Final = 3


def name_of(image: pb.Image) -> str:
    """Return the first reference of an image, as people write it; its digest if it has none."""
    return short_name(image.references[0]) if image.references else image.digest


def _nodes(image: pb.Image) -> str:
    if len(image.copies) > _NODES_MAX:
        return f"{len(image.copies)} nodes"
    return ", ".join(map(node_of, image.copies)) or "-"


def _last_use(image: pb.Image) -> str:
    uses = [copy.last_use_time for copy in image.copies if copy.HasField("last_use_time")]
    return format_age(max(uses, key=Timestamp.ToNanoseconds)) if uses else "-"


COLUMNS: Final = (
    Column("IMAGE", lambda image: ", ".join(map(short_name, image.references)) or "-"),
    Column("DIGEST", lambda image: image.digest.removeprefix("sha256:")[:_DIGITS], is_minor=True),
    Column("SIZE", lambda image: format_bytes(image.size_bytes)),
    COPIES,
    Column("NODES", _nodes),
    Column("LAST USED", _last_use),
)


def info_rows(image: pb.Image) -> list[tuple[str, str]]:
    """Return the lines of `image info` as titles and texts. An empty title continues a list."""
    config = image.config
    lines = titled_lines("Image", image.references)
    lines += [("Digest", image.digest), ("Size", format_bytes(image.size_bytes))]
    lines += titled_lines("Shared with all projects", image.shared_references)
    lines += titled_lines(
        "Copies", [describe_copies(image)] if image.HasField("redundancy") else []
    )
    if not image.HasField("config"):  # no node has answered
        return lines + titled_lines("Nodes", list(map(node_of, image.copies)))
    command = shlex.join([*config.entrypoint, *config.command])
    lines += [
        ("Command", command or "none"),
        ("User", config.user or "root"),
        ("Working directory", config.working_directory or "/"),
    ]
    for title, texts in (
        ("Environment", [f"{key}={config.env[key]}" for key in sorted(config.env)]),
        ("Volumes", sorted(config.volumes)),
        ("Nodes", [_describe_copy(copy) for copy in image.copies]),
    ):
        lines += titled_lines(title, texts)
    return lines


def _describe_copy(copy: pb.ImageCopy) -> str:
    if not copy.in_use and not copy.HasField("last_use_time"):
        return node_of(copy)
    use = "in use" if copy.in_use else f"last used {format_time(copy.last_use_time)}"
    return f"{copy.node_name}: {use}"
