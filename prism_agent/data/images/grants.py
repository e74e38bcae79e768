"""An image in a worker. The agent mounts its layers, and no others."""

import contextlib
import errno
import os
import struct
from pathlib import Path
from typing import Annotated, Final, Self, TypeAlias

from msgspec import Meta

from prism_agent.data.images.image import Image, ImageConfig, MountedLayer
from prism_agent.data.workers.jobs import Descriptor, Form, Grant, current_agent, form_of, request
from prism_agent.linux.libc import check, libc
from prism_agent.linux.mounts import clone_mount
from prism_daemon_base.confinement.files import make_read_only

#: File handles in one request, so that the agent answers quickly.
HANDLES_MAX: Final = 4096
#: The type and the bytes of each handle.
_Handles: TypeAlias = Annotated[list[tuple[int, bytes]], Meta(max_length=HANDLES_MAX)]


class LayerAccess(Grant):
    """Lets a job read one layer. It is a `MountedLayer` too."""

    def __init__(self, layer: MountedLayer) -> None:
        self._layer = layer
        self.subject = layer.blob

    # A comparison skips the directories that two images have from equal layers.
    def __eq__(self, other: object) -> bool:
        return isinstance(other, LayerAccess) and other.subject == self.subject

    def __hash__(self) -> int:
        return hash(self.subject)

    @property
    def blob(self) -> str:
        """The id of the layer's blob."""
        return self.subject

    @request
    def mount(self) -> Descriptor:
        """Return a new read-only mount of the layer. All projects share an unpacked layer."""
        return _read_only(self._layer.mount())

    @request
    def open_device(self) -> Descriptor:
        """Call `MountedLayer.open_device`."""
        return Descriptor(self._layer.open_device())

    @request
    def find_inodes(self, handles: _Handles) -> list[int]:
        """Call `inodes_of`."""
        return inodes_of(self._layer, handles)


class DirectoryAccess(Grant):
    """Lets a job read a layer that is a directory of the node."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.subject = str(path)

    @request
    def mount(self) -> Descriptor:
        """Return a new read-only mount of the directory."""
        return _read_only(clone_mount(self._path))

    @request
    def find_inodes(self, handles: _Handles) -> list[int]:
        """Call `inodes_of`."""
        return inodes_of(self._path, handles)


def _read_only(mount: int) -> Descriptor:
    try:
        make_read_only(mount)
    except OSError:
        os.close(mount)
        raise
    return Descriptor(mount)


def mount_layer(layer: Path | MountedLayer) -> int:
    """Return a descriptor of a new mount of a layer, in the agent or in a worker."""
    if not isinstance(layer, Path):
        return layer.mount()
    if current_agent.get(None):
        return DirectoryAccess.stub(str(layer)).mount()
    return clone_mount(layer)


def inodes_of(layer: Path | MountedLayer, handles: _Handles) -> list[int]:
    """Return the inode number for each file handle; 0 if the node has removed the file.

    A worker asks the agent, because a handle can open each file of the layer's file system.
    """
    if isinstance(layer, LayerAccess):
        return layer.find_inodes(handles)
    if current_agent.get(None):
        return DirectoryAccess.stub(str(layer)).find_inodes(handles)
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, mount := mount_layer(layer))
        stack.callback(os.close, top := os.open(".", os.O_RDONLY, dir_fd=mount))
        return [_inode_of(top, *it) for it in handles]


def _inode_of(top: int, kind: int, handle: bytes) -> int:
    packed = struct.pack("Ii", len(handle), kind) + handle
    try:
        opened = check(libc.open_by_handle_at(top, packed, os.O_PATH | os.O_CLOEXEC), "open a link")
    except OSError as error:
        if error.errno != errno.ESTALE:
            raise
        return 0
    try:
        return os.fstat(opened).st_ino
    finally:
        os.close(opened)


@form_of(Image)
class ImageForm(Form):
    """The files and the settings of an `Image`, without the snapshot on top of it."""

    reference: str
    digest: str
    #: Each layer is either a directory or a blob.
    layers: list[tuple[Path | None, LayerAccess | None]]
    config: ImageConfig
    directories: dict[str, Path]
    content_digest: str
    #: For `mount_layer`.
    grants: list[DirectoryAccess]

    @classmethod
    def of(cls, image: Image) -> Self:
        """Describe an image."""
        layers = (*image.layers, *image.directories.values())
        return cls(
            reference=image.reference,
            digest=image.digest,
            layers=[
                (it, None) if isinstance(it, Path) else (None, LayerAccess(it))
                for it in image.layers
            ],
            config=image.config,
            directories=dict(image.directories),
            content_digest=image.content_digest,
            grants=[DirectoryAccess(it) for it in layers if isinstance(it, Path)],
        )

    def build(self) -> Image:
        """Return the image for a job."""
        layers = tuple(it for either in self.layers for it in either if it is not None)
        return Image(
            self.reference, self.digest, layers, self.config, self.directories, self.content_digest
        )
