"""An image: the read-only files and the settings from which a sandbox is made."""

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from prism_agent.data.images.errors import ImageUnusableError
from prism_contract.image_names import add_owner, parse_image, split_owner
from prism_daemon_base.objects import is_object

#: Directories at which a sandbox has file systems of the kernel.
_KERNEL_DIRECTORIES: Final = ("dev", "proc", "sys")
#: Names of the other file types that an image can have at these paths, for error messages.
_KINDS: Final = {
    stat.S_IFLNK: "link",
    stat.S_IFREG: "file",
    stat.S_IFIFO: "FIFO",
    stat.S_IFSOCK: "socket",
}


class OwnedName(NamedTuple):
    """An image name with its owner. `str` returns the name that its users know.

    Attributes:
        owner: The project to which the name belongs, as in `add_owner`.
        name: Complete reference, such as docker.io/library/python:3.12; a digest, sha256:…; or the
            id of an object.
    """

    owner: str
    name: str

    @classmethod
    def parse(cls, reference: str) -> "OwnedName":
        """Return the name in a request, a spec or an archive.

        Raises:
            InvalidArgumentError: It is not a valid reference.
        """
        owner, plain = split_owner(reference)
        if plain.startswith("sha256:") or (plain.startswith("@") and is_object(plain)):
            return cls(owner, plain)
        return cls(owner, str(parse_image(plain)))

    def __str__(self) -> str:
        return self.name

    @property
    def is_digest(self) -> bool:
        """Whether it is the digest of an image, and not a reference."""
        return self.name.startswith("sha256:")

    @property
    def reference(self) -> str:
        """The name with its owner, for control nodes."""
        return add_owner(self.owner, self.name)


@dataclass(frozen=True, slots=True)
class ImageConfig:
    """The settings of an OCI image configuration that apply to a sandbox.

    Attributes:
        user: Default user: NAME, UID, NAME:GROUP or UID:GID; empty means root.
        environment: Environment variables for each exec. Variables of the exec override them.
        working_directory: Default directory of an exec; empty means `/`.
        entrypoint: The first arguments of the image's start command.
        command: Default arguments for the entrypoint, or the whole command.
        stop_signal: Signal that asks the start command to end, such as SIGTERM; empty means
            SIGTERM.
        volumes: Directories that hold data. In a sandbox they are part of its disk.
    """

    user: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    working_directory: str = ""
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    stop_signal: str = ""
    volumes: tuple[str, ...] = ()


class MountedLayer(Protocol):
    """A layer whose files are available only through a mount, not in a directory of the node."""

    @property
    def blob(self) -> str:
        """The id of its blob."""

    def mount(self) -> int:
        """Return a descriptor of a new mount with its files. Blocking.

        Raises:
            OSError, PrismError: Its data is missing, or cannot be used.
        """

    def open_device(self) -> int:
        """Return a descriptor of a read-only device with its files as EROFS. Like `mount`."""


@dataclass(frozen=True, slots=True)
class Image:
    """An image that is on this node.

    Attributes:
        reference: Its name, such as docker.io/library/python:3.12-slim; or `host`.
        digest: Its id, the digest of its configuration: sha256:…; empty for `host`.
        layers: Its files, topmost first. They are lower directories for overlayfs, and the ids of
            their files are those inside a sandbox.
        config: The image's settings.
        directories: Directories of the node that are part of the image, by their paths inside. Only
            `host` has them.
        content_digest: A digest of all its data; empty for `host`.
        size_bytes: Size of its layers.
        saved: The snapshot layers on top of the image, topmost first.
        saved_bytes: Size of the files in these layers.
        make_disk: Creates the disk of a new sandbox, given its path, its size, and a callback that
            checks for cancellation. Blocking. None means an empty disk.
        make_guest_disk: For a snapshot of files: like `make_disk`, for a virtual machine.
        make_disk_with_memory: For a snapshot of files with memory: like `make_disk`, and writes the
            memory too.
        disk_bytes: The size that the disk of a sandbox must have at least.
        is_machine: Whether it is the snapshot of a virtual machine. Then `saved` is its one blob.
        is_data_set: Whether sandboxes can only mount it. It was not checked as a root file system.
    """

    reference: str
    digest: str
    layers: tuple[Path | MountedLayer, ...]
    config: ImageConfig = ImageConfig()
    directories: Mapping[str, Path] = field(default_factory=dict)
    content_digest: str = ""
    size_bytes: int = 0
    saved: tuple[MountedLayer, ...] = ()
    make_disk: Callable[[Path, int, Callable[[], None]], None] | None = None
    disk_bytes: int = 0
    is_machine: bool = False
    is_data_set: bool = False
    saved_bytes: int = 0
    make_guest_disk: Callable[[Path, int, Callable[[], None]], None] | None = None
    make_disk_with_memory: Callable[[Path, int, Callable[[], None]], None] | None = None

    def with_memory(self) -> "Image":
        """Return a snapshot as a copy gets it that continues its programs."""
        return replace(self, make_disk=self.make_disk_with_memory or self.make_disk)

    def for_machine(self) -> "Image":
        """Return a snapshot of files as a virtual machine gets it: with all files on its disk."""
        return replace(self, saved=(), make_disk=self.make_guest_disk, make_disk_with_memory=None)


@dataclass(frozen=True, slots=True)
class StoredImage:
    """An image on this node.

    Attributes:
        image: The image, with the first of its references.
        references: All its references, with their owners.
        content_digest: As in `ImageRecord`.
        size_bytes: Size of its files. Images can share layers.
        created_s: Wall clock time of its pull.
        last_used_s: Wall clock time of its last use by a sandbox; 0 means never.
        in_use: Whether a sandbox uses it.
    """

    image: Image
    references: tuple[str, ...]
    content_digest: str
    size_bytes: int
    created_s: float
    last_used_s: float
    in_use: bool


def check_kernel_directories(name: str, layers: Iterable[MountedLayer]) -> None:
    """Check that /dev, /proc and /sys are directories in an image, or do not exist.

    The launcher follows no links at these paths, but the sandbox would differ from its image.
    Blocking.

    Args:
        name: The image, for the error.
        layers: Its layers, topmost first.

    Raises:
        ImageUnusableError: One of them is another type of file.
    """
    topmost: dict[str, os.stat_result] = {}
    for layer in layers:
        mount = layer.mount()
        try:
            for path in set(_KERNEL_DIRECTORIES) - topmost.keys():
                with contextlib.suppress(FileNotFoundError):
                    topmost[path] = os.lstat(path, dir_fd=mount)
        finally:
            os.close(mount)
    for path, found in topmost.items():
        # A device with the number 0 deletes the file from the layers below.
        if not stat.S_ISDIR(found.st_mode) and not _is_whiteout(found):
            kind = _KINDS.get(stat.S_IFMT(found.st_mode), "device")
            raise ImageUnusableError(
                f"image {name}: /{path} is a {kind}; build the image with a directory there, or "
                "with nothing"
            )


def _is_whiteout(found: os.stat_result) -> bool:
    return stat.S_ISCHR(found.st_mode) and found.st_rdev == 0
