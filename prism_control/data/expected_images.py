"""Images that new sandboxes need, and that no node has yet.

Nodes pull them soon, so they count towards the quota of their project.
"""

import time
from collections import deque
from typing import Final, TypeAlias

from prism_contract.image_names import short_name
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.nodes import IMAGE_LABEL
from prism_control.state.specs import Pairs

#: How long the image of a create counts towards the quota while its sandbox does not exist yet.
_CREATE_GRACE_S: Final = 60.0
#: States of sandboxes that may still need their image or snapshot.
WAITING: Final = frozenset({SandboxState.PENDING, SandboxState.SCHEDULED, SandboxState.STARTING})

#: The creates that need an image: the ids of their sandboxes, each with the monotonic time until
#: which the create counts even if its sandbox does not exist yet.
_Creates: TypeAlias = deque[tuple[str, float]]


class ExpectedImages:
    """The expected images of all projects."""

    def __init__(self) -> None:
        #: The creates that need each image, by project and image.
        self._creates: dict[str, dict[str, _Creates]] = {}
        #: By node id: the labels in its row, and the same ones as a set. A search in the row itself
        #: takes so long that a batch with hundreds of images would stop the leader for seconds.
        self._labels: dict[str, tuple[Pairs, frozenset[tuple[str, str]]]] = {}

    def add(self, project: str, image: str) -> None:
        """Count an image from now on.

        The caller must call `record_create` immediately afterwards.
        """
        self._creates.setdefault(project, {})[image] = deque()

    def record_create(self, project: str, image: str, sandbox_id: str) -> None:
        """Record that a new sandbox needs an image, if the image counts."""
        creates = self._creates.get(project, {}).get(image)
        if creates is not None:
            creates.append((sandbox_id, time.monotonic() + _CREATE_GRACE_S))

    def has(self, machine: Machine, project: str, image: str) -> bool:
        """Return whether an image counts, because a sandbox may still pull it."""
        creates = self._creates.get(project, {}).get(image)
        return creates is not None and _may_pull(machine, creates)

    def is_on_node(self, machine: Machine, image: str) -> bool:
        """Return whether a node has an image for a project, or one that all projects share."""
        name = short_name(image)
        if machine.catalogue.reference_of(name):
            return True
        for node in machine.nodes():
            cached = self._labels.get(node.id)
            if cached is None or cached[0] is not node.labels:
                cached = self._labels[node.id] = node.labels, frozenset(node.labels)
            if (IMAGE_LABEL + name, "") in cached[1]:
                return True
        return False

    def discard(self, project: str, image: str) -> None:
        """Do not count an image any more."""
        self._creates.get(project, {}).pop(image, None)

    def update(self, machine: Machine, project: str) -> None:
        """Forget the images that a node has now, or that no sandbox may pull any more."""
        for removed in self._labels.keys() - {node.id for node in machine.nodes()}:
            del self._labels[removed]
        still_expected = {
            image: creates
            for image, creates in self._creates.pop(project, {}).items()
            if _may_pull(machine, creates) and not self.is_on_node(machine, image)
        }
        if still_expected:
            self._creates[project] = still_expected

    def count(self, project: str) -> int:
        """Return the number of expected images since the last `update`."""
        return len(self._creates.get(project, ()))


def _may_pull(machine: Machine, creates: _Creates) -> bool:
    """Return whether a sandbox may still pull its image; forget the creates that no longer do."""
    now_s = time.monotonic()
    while creates:
        sandbox_id, end_s = creates[0]
        row = machine.sandbox_by_id(sandbox_id)
        if end_s > now_s if row is None else row.state in WAITING:
            # Rotate. Otherwise the finished creates behind this one would stay as long as it waits.
            creates.rotate(-1)
            return True
        creates.popleft()
    return False
