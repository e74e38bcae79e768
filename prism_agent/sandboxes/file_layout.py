"""Where a sandbox has its mounts, and which of its paths are no changes of its own."""

import os
from collections.abc import Callable
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.volumes import private_mount_name
from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.tree import MOUNTS, join
from prism_agent.data.views.archives import MOUNT_POINTS, SANDBOX_SPECIFIC_PATHS
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import Layout, View
from prism_agent.network.proxy.trust import TRUST_DIRECTORY
from prism_agent.runtime.base import MOUNT_POINTS as OF_RUNTIMES
from prism_agent.sandboxes.writable_mounts import all_mounts
from prism_contract.names import SECRETS_DIRECTORY

_DEFAULT_MODES: Final = {os.fsencode(name): mode for name, mode in OF_RUNTIMES.items()}
#: Paths that Prism writes or mounts in each sandbox. Symbolic links in them are not resolved,
#: because a sandbox could hide other changes behind a link.
_PRISM_PATHS: Final = (
    SANDBOX_SPECIFIC_PATHS
    | MOUNT_POINTS
    | {os.fsencode(each.strip("/")) for each in (TRUST_DIRECTORY, SECRETS_DIRECTORY)}
)


class FileLayout(NamedTuple):
    """The arguments of `View` and `Comparison` that follow from a sandbox's image and spec."""

    layout: Layout
    ignored: frozenset[bytes]
    prepared: frozenset[bytes]


def find_layout(
    files: ImageFiles, image: Image, spec: sandbox_pb2.SandboxSpec, on_part: Callable[[], None]
) -> FileLayout:
    """Return the layout of a sandbox. Blocks, and raises like `View`."""
    # Paths are resolved in the image only, because the sandbox cannot change the image's links.
    view = View(files, image, {}, lambda _: b"", Layout(_DEFAULT_MODES), on_part)

    def resolve(path: str) -> bytes:
        return view.real_path(os.fsencode(path))

    config = image.config
    own = all_mounts(spec, config.volumes)
    mounts = {
        resolve(it.path): (join(MOUNTS, private_mount_name(it.path).encode()), it.no_copy)
        for it in own
        if not (it.file or it.image)
    }
    foreign = [it.path for it in spec.volumes] + [it.path for it in spec.mounts if it.image]
    created = (
        *(it.path for it in own),
        *(it.path for it in spec.tmpfs),
        config.working_directory,
        *config.volumes,
    )
    ignored = frozenset((*_PRISM_PATHS, *map(resolve, foreign)))
    return FileLayout(Layout(_DEFAULT_MODES, mounts), ignored, frozenset(map(resolve, created)))
