"""The row of a volume, and the commands that change volumes.

See `state.commands` before you change a command, and `state.model` before you change a row.
"""

from __future__ import annotations

from msgspec import Struct

from prism_control.state.specs import Spec


class VolumeRow(Struct, frozen=True, array_like=True, gc=False):
    """A named directory that outlives sandboxes.

    Attributes:
        name: Unique among all volumes: NAME, or PROJECT/NAME outside the default project.
        id: Names the files on the node. Never reused, not even for a volume of the same name.
        node_id: The node that has the files. Empty until the first sandbox with it is placed.
            A network volume only has a node as long as a sandbox with it is placed there.
        node_name: The name of this node at that time.
        directory: Id of the directory that several nodes have and that has the files; empty means
            that the volume is on a node's disk.
        epoch: Number of times that a network volume got a node.
        last_use: The node requirements of the volume's last sandbox. The volume only moves to
            a node on which such a sandbox can run. None for a network volume, or if it has no node
            yet.
    """

    name: str
    id: str
    size_bytes: int
    create_ms: int
    node_id: str = ""
    node_name: str = ""
    directory: str = ""
    epoch: int = 0
    last_use: Spec | None = None


class CreateVolume(Struct, frozen=True, array_like=True, gc=False, tag=23):
    """Adds a volume. Result: Applied, or Refused.

    Attributes:
        volume_id: Chosen by the API; never used before.
        directory: As in `VolumeRow`.
    """

    name: str
    volume_id: str
    size_bytes: int
    directory: str = ""


class RemoveVolume(Struct, frozen=True, array_like=True, gc=False, tag=24):
    """Removes a volume that no sandbox uses. Result: Applied, or Refused (WRONG_STATE)."""

    name: str
