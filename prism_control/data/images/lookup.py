"""Resolves the images of a request, and merges the data of the catalogue and of the nodes."""

from collections.abc import Iterable, Sequence

from prism.image.v1 import image_pb2

from prism_contract.downloads import parse_version
from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner, check_digest, parse_image
from prism_contract.names import HOST_IMAGE
from prism_control.calls.agent_calls import find_node, ready_nodes
from prism_control.calls.context import image_owner
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import SavedRow
from prism_daemon_base import loop_turns


def check_image(image: str) -> str:
    """Check that a text is a reference or a digest. Return it in a form that can have an owner."""
    if not image.startswith("sha256:"):
        parse_image(image)
    elif "/" in image:
        check_digest(image)
    return f"{image}:latest" if image == HOST_IMAGE else image


def find_rows(machine: Machine, owner: str, image: str) -> list[SavedRow]:
    """Return the images with a reference or a digest that an owner may use, its own ones first."""
    if image.startswith("sha256:"):
        return [row for row in machine.catalogue.with_digest(owner, image) if not row.is_snapshot]
    row = machine.catalogue.resolve(add_owner(owner, image))
    return [] if row is None else [row]


def rows_named(machine: Machine, owner: str, image: str) -> list[SavedRow]:
    """Return the results of `find_rows` that belong to the owner."""
    return [row for row in find_rows(machine, owner, image) if row.owner == owner]


def rows_on_node(machine: Machine, rows: Iterable[SavedRow], node_id: str) -> list[SavedRow]:
    """Return the rows of images; with a node id, only the images that this node has."""
    return [
        row
        for row in rows
        if not row.is_snapshot and (not node_id or node_id in machine.catalogue.holders(row))
    ]


def is_recording(image: image_pb2.Image) -> bool:
    """Return whether an image is only a version of a recording, which has its own list."""
    return bool(image.references) and all(parse_version(each)[0] for each in image.references)


async def merge_images(
    images: Iterable[image_pb2.Image], node_id: str = ""
) -> list[image_pb2.Image]:
    """Return the images of nodes and of the catalogue, each once, in order of their references.

    If a replica is described several times, the first description is used. With `node_id`, only the
    replicas on that node are kept.
    """
    merged: dict[str, image_pb2.Image] = {}
    repeated = set()
    for image in images:
        await loop_turns.checkpoint()
        known = merged.setdefault(image.digest, image)
        if known is not image:
            nodes = {copy.node_id for copy in known.copies}
            known.copies.extend(copy for copy in image.copies if copy.node_id not in nodes)
            known.references.extend(image.references)
            known.shared_references.extend(image.shared_references)
            repeated.add(image.digest)
            if image.HasField("create_time") and not known.HasField("create_time"):
                known.create_time.CopyFrom(image.create_time)
            # Each reference has its own replicas. Report the one with the fewest reachable
            # replicas.
            if image.HasField("redundancy") and not (
                known.HasField("redundancy")
                and known.redundancy.reachable <= image.redundancy.reachable
            ):
                known.redundancy.CopyFrom(image.redundancy)
    for image in merged.values():
        await loop_turns.checkpoint()
        if image.digest in repeated:
            for names in (image.references, image.shared_references):
                names[:] = sorted(set(names))
        copies = [copy for copy in image.copies if node_id in ("", copy.node_id)]
        del image.copies[:]
        image.copies.extend(sorted(copies, key=lambda copy: copy.node_name))
    return sorted(merged.values(), key=list_position)


def list_position(image: image_pb2.Image) -> str:
    """Return the position of an image in a list. It is unique, because the digest is."""
    return f"{image.references[0] if image.references else ''} {image.digest}"


def with_snapshot_hint(machine: Machine, image: str, error: PrismError) -> PrismError:
    """Return the error for a missing image, with a hint if a snapshot has this name."""
    name = image.removeprefix(SNAPSHOT)
    # With a slash, it could name the snapshot of another project.
    if "/" in name or not machine.catalogue.named(add_owner(image_owner(machine), SNAPSHOT + name)):
        return error
    return NotFoundError(
        f"image: {name} is a snapshot, not an image: to make an image of it, run `prismctl create "
        f"--snapshot {name} --name copy` and `prismctl sandbox commit copy NAME:TAG`",
        field="image",
        reason="IMAGE_NOT_FOUND",
    )


def image_not_found(image: str, failures: Sequence[image_pb2.NodeFailure]) -> PrismError:
    """Return the error if no node has an image, or if some did not answer."""
    other_failures = [each for each in failures if each.reason != "IMAGE_NOT_FOUND"]
    if other_failures:
        return WrongStateError(
            f"image {image} was not found, but node {other_failures[0].node_name} failed: "
            f"{other_failures[0].message}",
            reason="IMAGE_UNKNOWN",
        )
    return NotFoundError(
        f"image {image} is on no node",
        field="image",
        reason="IMAGE_NOT_FOUND",
        metadata={"resource": "image"},
    )


def selected_nodes(machine: Machine, node: str) -> list[NodeRow]:
    """Return the nodes that are READY; if a request names a node, only that node."""
    node_id = selected_node_id(machine, node)
    return [row for row in ready_nodes(machine) if node_id in ("", row.id)]


def selected_node_id(machine: Machine, node: str) -> str:
    """Return the id of the node that a request names; empty if it names none."""
    return find_node(machine, node).id if node else ""
