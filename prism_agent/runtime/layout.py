"""The overlays of a sandbox's root directory, and the file system with its secrets.

`guest/supervisor/src/launcher/create.h` mounts them.
"""

import os
import posixpath
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from prism_agent.data.images.host import empty_directory
from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.errors import StartError
from prism_agent.linux.mounts import create_mount
from prism_agent.linux.user_namespace import has_root, owner_in_sandboxes
from prism_agent.network.proxy.trust import TRUST_DIRECTORY
from prism_agent.runtime.base import MOUNT_POINTS
from prism_contract.limits import SECRET_BYTES_MAX, SECRETS_PER_SANDBOX_MAX
from prism_contract.names import SECRETS_DIRECTORY
from prism_daemon_base.exposure import SYSTEM_DIRECTORIES

#: The directory that the supervisor shares with the agent, and the supervisor program, as seen
#: inside the sandbox. The supervisor unmounts both. They are below /dev, which is a file system of
#: the sandbox's kernel: elsewhere they would stay visible in the root file system.
SHARED: Final = "/dev/.prism"
SUPERVISOR_INSIDE: Final = "/dev/.prism-supervisor"
_TMPFS_OPTIONS: Final = {
    "mode": "0755",
    "size": str(2 * SECRETS_PER_SANDBOX_MAX * SECRET_BYTES_MAX),
}


def create_mount_points(base: Path) -> None:
    """Create the directory below all layers, with the directories that an image may lack."""
    for name, mode in MOUNT_POINTS.items():
        (base / name).mkdir(parents=True, exist_ok=True)
        (base / name).chmod(mode)
    base.chmod(0o755)
    owner = owner_in_sandboxes(0)
    for path in (base, *(base / name for name in MOUNT_POINTS)):
        os.chown(path, owner, owner)
    # The time 0 tells an image build that this directory is not from the image.
    os.utime(base / "workspace", (0, 0))


def mount_order(path: str) -> tuple[bool, str]:
    """Return the key by which mounts are sorted. A path inside another mount comes after that one.

    The agent's directory comes last, because a mount at the usual link /var/run would hide it.
    """
    return f"{path}/".startswith(f"{TRUST_DIRECTORY}/"), path


def tree_settings(image: Image, base: Path, add: Callable[[int], int]) -> Iterator[str]:
    """Yield the launcher's settings for the overlays of the root directory.

    Args:
        image: The image.
        base: The directory below all of its layers.
        add: Passes a descriptor to the launcher, and returns its number there.

    Raises:
        OSError, ImageError: A layer cannot be mounted.
    """
    yield from (f"snapshot={add(layer.mount())}" for layer in image.saved)
    yield "tree=/"
    for layer in (*image.layers, base):
        yield f"layer={layer}" if isinstance(layer, Path) else f"layer-mount={add(layer.mount())}"
    for name, path in image.directories.items():
        yield from (f"tree={name}", f"layer={path}")
        yield from public_settings(image, name)


def public_settings(image: Image, name: str) -> Iterator[str]:
    """Yield the setting that hides the private files in one of `Image.directories`.

    An agent without root needs none, because the node's root has no id in its sandboxes.
    """
    if name in SYSTEM_DIRECTORIES and has_root():
        is_on_root = image.directories[name].stat().st_dev == Path("/").stat().st_dev
        yield f"public={'' if is_on_root else empty_directory(image)}"


def image_settings(
    image: Image, subpath: str, add_layer: Callable[[MountedLayer], object]
) -> Iterator[str]:
    """Yield the launcher's settings for a mounted image. Raises the errors of `tree_settings`.

    Args:
        image: The image or the snapshot.
        subpath: The part of it to mount.
        add_layer: Passes a layer to the launcher, and returns the value of its setting.
    """
    yield f"image=/{subpath.strip('/')}"
    yield from (f"image-snapshot={add_layer(layer)}" for layer in image.saved)
    for layer in image.layers:
        if isinstance(layer, Path):
            raise StartError("directories of the node cannot be mounted")
        yield f"image-layer={add_layer(layer)}"


def secret_settings(secrets: Sequence[tuple[str, str]], add: Callable[[int], int]) -> Iterator[str]:
    """Create the secret files of a sandbox, and yield the launcher's settings for them.

    Args:
        secrets: The path of each file, and its content.
        add: Passes a descriptor to the launcher, and returns its number there.

    Raises:
        OSError: The files cannot be created.
    """
    if not secrets:
        return
    try:
        # Keep the secrets out of the swap space. This option needs Linux 6.4.
        mount = create_mount("tmpfs", "secrets", {**_TMPFS_OPTIONS, "noswap": None})
    except OSError:
        mount = create_mount("tmpfs", "secrets", _TMPFS_OPTIONS)
    number = add(mount)
    for path, content in secrets:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        descriptor = os.open(posixpath.basename(path), flags, 0o444, dir_fd=mount)
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, 0o444)  # regardless of the umask
            file.write(content.encode())
    yield f"read-only-volume={number}"
    yield f"volume-at={SECRETS_DIRECTORY}"
