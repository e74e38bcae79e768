"""What a copy of a sandbox gets from the spec of the original."""

from typing import Final

from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.names import NODE_LABEL

#: Begins the labels that make ports public.
PUBLIC_PORT_LABEL: Final = "public.prism/"


def inherit(
    original: pb.SandboxSpec, changes: pb.SandboxSpec, *, is_near: bool = False
) -> pb.SandboxSpec:
    """Return the spec of a copy. It has no public ports of the original, and not its node.

    Args:
        original: The spec of the original.
        changes: What is to be different. Environment variables, labels, limits, volumes and secrets
            are added to those of the original.
        is_near: Whether the copy is placed near another sandbox.
    """
    spec = pb.SandboxSpec()
    spec.CopyFrom(original)
    spec.without_memory = False  # that was about the snapshot of the original
    spec.node_selector.pop(NODE_LABEL, None)  # a snapshot outlives that node
    if NODE_LABEL in changes.node_selector or is_near:
        spec.ClearField("on_node_loss")  # the copy cannot start on another node
    for key in original.labels:
        if key.startswith(PUBLIC_PORT_LABEL):
            del spec.labels[key]
    for field, value in changes.ListFields():
        # A time or a list of rules replaces the old one as a whole.
        if isinstance(value, Message) and field.name != "limits":
            spec.ClearField(field.name)  # type: ignore[arg-type]
    paths = {mount.path for mount in changes.volumes}
    spec.ClearField("volumes")
    spec.volumes.extend(mount for mount in original.volumes if mount.path not in paths)
    paths |= {mount.path for mount in changes.mounts}
    spec.ClearField("mounts")
    spec.mounts.extend(mount for mount in original.mounts if mount.path not in paths)
    targets = {use.path or use.env for use in changes.secrets}
    spec.ClearField("secrets")
    spec.secrets.extend(use for use in original.secrets if (use.path or use.env) not in targets)
    spec.MergeFrom(changes)
    return spec
