"""The references of images: which ones a project sees, and what the catalogue says about them.

Agents and the state get each reference with its project in front, as in `evals.9f2c…//python:3.12`.
So a forgotten check finds nothing. With a separate field for the project, it would find the images
of all projects. No client can send such a reference, because it is not valid.
"""

from bisect import bisect
from collections.abc import Iterable
from difflib import SequenceMatcher
from typing import Final

from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import (
    SHARED,
    ImageName,
    add_owner,
    parse_image,
    split_owner,
)
from prism_contract.names import HOST_IMAGE
from prism_control.calls.context import ApiContext
from prism_control.data import records
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import SavedRow
from prism_daemon_base import loop_turns

#: The leader compares a missing name with this number of neighbours on each side, sorted once by
#: prefix and once by suffix.
_NEIGHBOURS_MAX: Final = 8
#: Only this many characters at the end of a name count, because a comparison takes quadratic time.
_COMPARED_LENGTH_MAX: Final = 64
#: Minimum similarity of two repository names, from 0 to 1.
_SIMILARITY_MIN: Final = 0.6
#: Prefix of the names of images that Prism creates for its own use.
_INTERNAL: Final = "localhost/prism/"


def show(image: image_pb2.Image, owner: str) -> bool:
    """Leave only the references that a project may see. Return whether there are any.

    Args:
        image: An image from an agent, whose references have their owners.
        owner: The owner whose references stay visible. Shared references stay visible too.
    """
    owned = map(split_owner, image.references)
    image.shared_references.extend(sorted(name for each, name in owned if each == SHARED))
    parts: list[image_pb2.Image | image_pb2.ImageCopy] = [image, *image.copies]
    for part in parts:
        owned = map(split_owner, part.references)
        shown = sorted({name for each, name in owned if each in (owner, SHARED)})
        del part.references[:]
        part.references.extend(shown)
    return bool(image.references)


def confirm(machine: Machine, image: image_pb2.Image) -> image_pb2.Image:
    """Replace the references in an agent's image with the catalogue's names, and return it."""

    def name_of(reference: str) -> str:
        row = machine.catalogue.rows.get(reference)
        if row is None:
            return machine.catalogue.name_of(reference)
        return complete_name(row) if row.content == (image.digest, image.content_digest) else ""

    image.ClearField("create_time")
    image.ClearField("redundancy")
    image.ClearField("shared_references")
    parts: list[image_pb2.Image | image_pb2.ImageCopy] = [image, *image.copies]
    for part in parts:
        part.references[:] = list(filter(None, map(name_of, part.references)))
    return image


def complete_name(row: SavedRow) -> str:
    """Return the name of an image in its complete form, with the owner; empty if it has none."""
    has_name = row.is_named and not row.is_snapshot
    return add_owner(row.owner, str(parse_image(row.plain_name))) if has_name else ""


def nearest_name(machine: Machine, reference: str) -> str:
    """Return the saved image whose name is most like a short reference with its owner, or "".

    Only the images of this owner and the shared ones count.
    """
    owner, wanted = split_owner(reference)
    rows = (row for each in {owner, SHARED} for row in machine.catalogue.of_owner(each))
    plain = {it.plain_name for it in rows if it.is_named and not it.is_snapshot}
    names = [name for name in plain - {wanted} if not name.startswith(_INTERNAL)]
    near = set(_neighbours(names, wanted))
    near.update(it[::-1] for it in _neighbours((name[::-1] for name in names), wanted[::-1]))
    similarity, _, name = max(
        (
            (_similarity(_repository(wanted), _repository(it)), _similarity(wanted, it), it)
            for it in near
        ),
        default=(0.0, 0.0, ""),
    )
    return name if similarity >= _SIMILARITY_MIN else ""


def _neighbours(names: Iterable[str], wanted: str) -> list[str]:
    ordered = sorted(names)
    position = bisect(ordered, wanted)
    return ordered[max(0, position - _NEIGHBOURS_MAX) : position + _NEIGHBOURS_MAX]


def _repository(name: str) -> str:
    return parse_image(name).repository.removeprefix("library/")


def _similarity(one: str, other: str) -> float:
    return SequenceMatcher(None, one[-_COMPARED_LENGTH_MAX:], other[-_COMPARED_LENGTH_MAX:]).ratio()


async def from_rows(
    machine: Machine, rows: Iterable[SavedRow], owner: str
) -> list[image_pb2.Image]:
    """Return images as the catalogue describes them, for a project with an owner."""
    images = []
    for row in list(rows):
        await loop_turns.checkpoint()
        references = [complete_name(row)] if row.is_named else []
        image = image_pb2.Image(
            digest=row.id,
            content_digest=row.content_digest,
            references=references,
            size_bytes=row.size_bytes,
            redundancy=records.redundancy(machine, row) if row.is_durable or row.origin else None,
            create_time=timestamp(row.create_ms),
        )
        for node in records.holders(machine, row):
            image.copies.add(
                node_id=node.id,
                node_name=node.name,
                references=references,
                create_time=timestamp(row.create_ms),
                # An unnamed image exists only while it is in use.
                in_use=not row.is_named,
                is_unreachable=node.state is not NodeState.READY,
            )
        show(image, owner)
        images.append(image)
    return images


def agent_of(api: ApiContext, node: NodeRow) -> "image_pb2_grpc.ImageServiceAsyncStub":
    """Return the stub for the ImageService of a node."""
    return image_pb2_grpc.ImageServiceStub(api.channel_to(node))


def as_saved(image: image_pb2.Image, row: SavedRow) -> image_pb2.Image:
    """Return an image that a node has just stored, with the name of its row, for the client."""
    image.references[:] = [complete_name(row)]
    for copy in image.copies:
        copy.references[:] = image.references
    show(image, row.owner)
    return image


def parse_new_name(image: str) -> ImageName:
    """Return a name for a saved image. Its longer, complete form must be valid too."""
    if image == HOST_IMAGE:
        raise InvalidArgumentError(
            "image: host is the node's own system: choose another name", field="image"
        )
    return parse_image(str(parse_image(image)))
