"""Images that nodes will pull soon. They count for the quota until a node reports them.

A pull has no commit at which it could be refused, so it must count from its beginning.
"""

import contextlib
import time
from collections import deque
from collections.abc import Iterator
from typing import Final, TypeAlias

from prism_contract.image_names import split_owner
from prism_control.state.machine import Machine
from prism_control.state.model import is_pending_or_starting

#: How long the image of a create counts towards the quota while its sandbox does not exist yet.
_CREATE_GRACE_S: Final = 60.0

#: The creates that need an image: the ids of their sandboxes, each with the monotonic time until
#: which the create counts even if its sandbox does not exist yet.
_Creates: TypeAlias = deque[tuple[str, float]]


class ExpectedImages:
    """The expected images of all projects. Each image is a short name with its owner."""

    def __init__(self) -> None:
        #: The creates that need each image, by project and image.
        self._creates: dict[str, dict[str, _Creates]] = {}
        #: The project and the image of each PullImage call in progress.
        self._pulls: list[tuple[str, str]] = []

    def record_create(self, project: str, image: str, sandbox_id: str) -> None:
        """Expect an image until a new sandbox has started or failed."""
        creates = self._creates.setdefault(project, {}).setdefault(image, deque())
        creates.append((sandbox_id, time.monotonic() + _CREATE_GRACE_S))

    @contextlib.contextmanager
    def pulling(self, project: str, image: str) -> Iterator[None]:
        """Expect an image during the block."""
        self._pulls.append((project, image))
        try:
            yield
        finally:
            self._pulls.remove((project, image))

    def has(self, machine: Machine, project: str, image: str) -> bool:
        """Return whether a sandbox may still pull an image. This is faster than `of_project`."""
        creates = self._creates.get(project, {}).get(image)
        return creates is not None and _may_pull(machine, creates)

    def of_project(self, machine: Machine, project: str) -> set[str]:
        """Return the images that are still expected, and forget the others."""
        needed = {
            image: creates
            for image, creates in self._creates.pop(project, {}).items()
            if _may_pull(machine, creates) and not is_stored(machine, image)
        }
        if needed:
            self._creates[project] = needed
        pulled = (image for each, image in self._pulls if each == project)
        return {*needed, *(image for image in pulled if not is_stored(machine, image))}


def is_stored(machine: Machine, image: str) -> bool:
    """Return whether the counters of its owner include an image, or all projects share it."""
    amounts = machine.catalogue.amounts
    return (
        bool(machine.catalogue.reference_of(image))
        or amounts.size_of_image(image) is not None
        or amounts.has_image(*split_owner(image))
    )


def _may_pull(machine: Machine, creates: _Creates) -> bool:
    """Return whether a sandbox may still pull its image; forget the creates that no longer do."""
    now_s = time.monotonic()
    while creates:
        sandbox_id, end_s = creates[0]
        row = machine.sandbox_by_id(sandbox_id)
        if end_s > now_s if row is None else is_pending_or_starting(row):
            # Rotate. Otherwise the finished creates behind this one would stay as long as it waits.
            creates.rotate(-1)
            return True
        creates.popleft()
    return False
