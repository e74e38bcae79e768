"""The directories that stay on the disk, and writable, under a read-only root or a tmpfs."""

import posixpath
from collections.abc import Sequence
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.proxy.trust import TRUST_DIRECTORY

#: Further volumes of an image stay read-only. The launcher has room for this many.
_IMAGE_VOLUMES_MAX: Final = 32
_PATH_LENGTH_MAX: Final = 1024
#: The parent of `TRUST_DIRECTORY`, and the link to it that most images have.
_RUN_PATHS: Final = ("/run", "/var/run")


def all_mounts(spec: pb.SandboxSpec, image_volumes: Sequence[str]) -> Sequence[pb.Mount]:
    """Return the mounts of a spec, and the directories that must stay writable on the disk.

    These are the volumes of the image under a read-only root, as in Docker, and the directory to
    which the agent writes certificates and shell sessions.
    """
    paths: list[str] = []
    if spec.read_only:
        paths += sorted(set(filter(None, map(_mount_point, image_volumes))))[:_IMAGE_VOLUMES_MAX]
    if spec.read_only or any(it.path in _RUN_PATHS for it in spec.tmpfs):
        paths.append(TRUST_DIRECTORY)
    if not paths:
        return spec.mounts
    used = {it.path for kind in (spec.mounts, spec.volumes, spec.tmpfs) for it in kind}
    return [*spec.mounts, *(pb.Mount(path=it) for it in dict.fromkeys(paths) if it not in used)]


def _mount_point(volume: str) -> str | None:
    """Return the path of an image's volume, or None if nothing can be mounted there."""
    path = posixpath.normpath("/" + volume.lstrip("/"))
    is_valid = len(path) <= _PATH_LENGTH_MAX and path.isprintable()
    return path if is_valid and path.split("/")[1] not in ("", "dev", "proc", "sys") else None
