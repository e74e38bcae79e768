"""The directory in which skopeo stores images, with the layers as lower directories for overlayfs.

This is the format of the library containers/storage, which Podman uses too: `images.json` and
`layers.json` list what is complete. Only skopeo adds images. This module reads the lists, adds the
layers of commits, and removes layers that no image has.
"""

import base64
import contextlib
import fcntl
import hashlib
import os
import platform
import re
import secrets
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec

from prism_agent.images.commits import tar_split
from prism_agent.images.commits.layer_archive import NewLayer
from prism_agent.images.errors import ImageError, ImageUnusableError
from prism_agent.images.image import NEW, Image, ImageConfig, OwnedName, check_kernel_directories
from prism_agent.linux.mounts import unmount_below
from prism_agent.storage.file_remover import remove_tree
from prism_common.dockerfile.config import CONFIG_BYTES_MAX
from prism_daemon.files import write_atomically

#: The name of this machine's architecture in images.
ARCHITECTURE: Final = {"x86_64": "amd64", "aarch64": "arm64", "i686": "386", "armv7l": "arm"}.get(
    platform.machine(), platform.machine()
)
#: An image cannot have more layers: overlayfs takes at most 500 lower directories.
_LAYERS_MAX: Final = 500
#: Layers have SHA-256 digests as ids.
_ID_LENGTH: Final = 64
#: Size of the random contents of a lock file, which change with the list.
_LOCK_BYTES: Final = 64
#: Held while a list is changed. The locks of files only exclude other processes.
_list_lock: Final = threading.Lock()
#: Held while archives are prepared: two exports can need the same layer.
_archive_lock: Final = threading.Lock()
#: Directories in which skopeo tests what the kernel can do, such as compat123. It mounts file
#: systems there, which stay mounted if it is killed.
_TEST_DIRECTORY: Final = re.compile(r"[a-z-]{1,30}[0-9]{1,20}")
#: Length of the short names of layers, which mount options have.
_LINK_LENGTH: Final = 26
#: Ends the name of the file from which skopeo can write a layer as an archive.
_ARCHIVE: Final = ".tar-split.gz"
_T = TypeVar("_T")


class Layer(msgspec.Struct, frozen=True):
    """A layer in `layers.json`. Its id contains the digests of the layers below it."""

    id: str
    parent: str = ""
    created: datetime = datetime.fromtimestamp(0, UTC)
    compressed_digest: str = msgspec.field(default="", name="compressed-diff-digest")
    #: Digest of its archive, which is not compressed.
    digest: str = msgspec.field(default="", name="diff-digest")
    #: Size of its files.
    size_bytes: int = msgspec.field(default=0, name="diff-size")
    flags: dict[str, Any] | None = None

    @property
    def is_complete(self) -> bool:
        """Whether all its files are there."""
        return not (self.flags or {}).get("incomplete")


class ImageEntry(msgspec.Struct, frozen=True):
    """An image in `images.json`. Its id is the digest of its configuration."""

    id: str
    #: Topmost layer.
    layer: str = ""
    names: list[str] | None = None
    created: datetime = datetime.fromtimestamp(0, UTC)

    def names_of(self, *owners: str) -> list[OwnedName]:
        """Return its references that belong to some projects; without arguments: all."""
        names = sorted(map(OwnedName.from_storage, self.names or ()))
        return [
            name for name in names if name.owner != NEW and (not owners or name.owner in owners)
        ]


class _ContainerConfig(msgspec.Struct, rename="pascal"):
    user: str = ""
    env: list[str] | None = None
    working_dir: str = ""
    entrypoint: list[str] | None = None
    cmd: list[str] | None = None
    stop_signal: str = ""
    volumes: dict[str, Any] | None = None


class _ConfigFile(msgspec.Struct):
    architecture: str = ""
    config: _ContainerConfig | None = None


@dataclass(slots=True)
class _Lists:
    """The parsed lists, and the state of the files from which they were read."""

    state: tuple[object, ...]
    images: dict[str, ImageEntry]
    layers: dict[str, Layer]
    by_name: dict[str, ImageEntry]
    #: Images that were loaded, by id and reference: starts of sandboxes need the same ones.
    loaded: dict[tuple[str, str], Image] = field(default_factory=dict)


class Storage:
    """The images in a directory that skopeo writes, as of the last `refresh`.

    Args:
        root: The directory. It need not exist before the first pull.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        self._images = root / "overlay-images" / "images.json"
        self._layers = root / "overlay-layers" / "layers.json"
        self._lists = _Lists((), {}, {}, {})
        #: Ids of the layers that skopeo can read.
        self._checked: set[str] = set()

    def images(self) -> dict[str, ImageEntry]:
        """Return all complete images by id."""
        return self._lists.images

    def layers(self) -> dict[str, Layer]:
        """Return all complete layers by id."""
        return self._lists.layers

    def find(self, name: OwnedName) -> ImageEntry | None:
        """Return the image that a project knows by this reference or digest."""
        if name.is_digest:
            entry = self.images().get(name.name.removeprefix("sha256:"))
            return entry if entry and entry.names_of(name.owner) else None
        return self._lists.by_name.get(name.stored)

    def load(self, entry: ImageEntry, name: str) -> Image:
        """Return an image of this storage.

        Args:
            entry: The image.
            name: The reference to return in it.

        Raises:
            ImageUnusableError: It is damaged, for another architecture, has no layers, or no place
                for the file systems of the kernel.
        """
        loaded = self._lists.loaded
        image = loaded.get((entry.id, name))
        if image is None:
            image = loaded[entry.id, name] = self._load(entry, name)
        return image

    def _load(self, entry: ImageEntry, name: str) -> Image:
        config = self._load_config(entry, name)
        chain = list(self.layers_of(entry))
        if not 0 < len(chain) <= _LAYERS_MAX:
            raise ImageUnusableError(
                f"image {name}: it has {len(chain)} layers; use an image with 1 to {_LAYERS_MAX}"
            )
        directories = tuple(self.root / "overlay" / layer.id / "diff" for layer in chain)
        check_kernel_directories(name, directories)
        return Image(name, f"sha256:{entry.id}", directories, config)

    def entry(self, image: Image) -> ImageEntry:
        """Return the entry of an image of this storage."""
        return self.images()[image.digest.removeprefix("sha256:")]

    def layers_of(self, entry: ImageEntry) -> Iterator[Layer]:
        """Yield the layers of an image, topmost first."""
        layers = self._lists.layers
        layer = layers.get(entry.layer)
        while layer is not None:
            yield layer
            layer = layers.get(layer.parent)

    def read_config(self, entry: ImageEntry) -> bytes:
        """Return the configuration of an image as it was stored.

        Raises:
            OSError: It cannot be read.
            ValueError: It is damaged, or too large.
        """
        key = base64.b64encode(f"sha256:{entry.id}".encode()).decode()
        with (self._images.parent / entry.id / f"={key}").open("rb") as file:
            content = file.read(CONFIG_BYTES_MAX + 1)
        if len(content) > CONFIG_BYTES_MAX:
            raise ValueError(f"it has more than {CONFIG_BYTES_MAX >> 20} MiB")
        if hashlib.sha256(content).hexdigest() != entry.id:
            raise ValueError("its digest is wrong")
        return content

    def used_bytes(self, image_ids: Iterable[str]) -> int:
        """Return the disk space of some images. Layers that they share count once."""
        images = self.images()
        layers = {
            layer.id: layer.size_bytes
            for image_id in image_ids
            if image_id in images
            for layer in self.layers_of(images[image_id])
        }
        return sum(layers.values())

    def remove_names(self, names: Iterable[OwnedName]) -> None:
        """Remove references of an image, which stays. Blocking.

        Raises:
            OSError: The list cannot be written.
        """
        removed = {name.stored for name in names}
        with _changing(self._images) as listed:
            for each in listed:
                each["names"] = [name for name in each.get("names") or () if name not in removed]
        self.refresh()

    def rename(self, name: OwnedName, target: OwnedName) -> None:
        """Replace a reference of an image. Another image with the new one loses it. Blocking.

        Raises:
            OSError: The list cannot be written.
        """
        old, new = name.stored, target.stored
        with _changing(self._images) as listed:
            for each in listed:
                names = each.get("names") or []
                kept = [one for one in names if one not in (old, new)]
                each["names"] = [new, *kept] if old in names else kept
        self.refresh()

    def add_layer(self, parent_id: str, new: NewLayer, directory: Path) -> None:
        """Move a new layer into the storage, for the next image that skopeo adds. Blocking.

        Args:
            parent_id: Id of the layer below.
            new: The layer.
            directory: Its directory, with its files in `diff`, on the same file system.

        Raises:
            OSError: It cannot be stored.
        """
        digest = new.digest.removeprefix("sha256:")
        layer_id = hashlib.sha256(f"{parent_id}+{digest}".encode()).hexdigest()
        if layer_id in self.layers():
            return
        overlay = self.root / "overlay"
        parent, target = overlay / parent_id, overlay / layer_id
        # The root directory of a new sandbox has the properties of the topmost one.
        root = (parent / "diff").stat()
        os.chown(directory / "diff", root.st_uid, root.st_gid)
        (directory / "diff").chmod(root.st_mode)
        for name in ("merged", "work"):
            (directory / name).mkdir(mode=0o700)
        link = base64.b32encode(secrets.token_bytes(20)).decode()[:_LINK_LENGTH]
        (directory / "link").write_text(link, encoding="ascii")
        below = [f"l/{(parent / 'link').read_text(encoding='ascii')}"]
        if (parent / "lower").exists():
            below.append((parent / "lower").read_text(encoding="ascii"))
        (directory / "lower").write_text(":".join(below), encoding="ascii")
        with _changing(self._layers) as listed:
            if any(each["id"] == layer_id for each in listed):
                return
            remove_tree(target, ignore_errors=True)  # of a process that was killed here
            (overlay / "l" / link).symlink_to(f"../{layer_id}/diff")
            directory.rename(target)
            listed.append(
                {
                    "id": layer_id,
                    "parent": parent_id,
                    "created": datetime.now(UTC).isoformat(),
                    "compressed-diff-digest": new.digest,
                    "compressed-size": new.size_bytes,
                    "diff-digest": new.digest,
                    "diff-size": new.size_bytes,
                }
            )

    def read_layer(self, layer: Layer) -> Iterator[bytes]:
        """Yield the archive of a layer in parts of at most 1 MiB. Blocking.

        Raises:
            OSError: It cannot be read.
        """
        directory = self.root / "overlay" / layer.id
        description = self._layers.parent / f"{layer.id}{_ARCHIVE}"
        if not description.exists():
            description = directory / tar_split.DRAFT
        return tar_split.read(directory, description)

    def prepare_archives(self, entry: ImageEntry) -> None:
        """Let skopeo write the layers of an image as archives. Blocking.

        Raises:
            OSError: A layer cannot be read, or would make skopeo read files of the node.
        """
        with _archive_lock:
            for layer in self.layers_of(entry):
                target = self._layers.parent / f"{layer.id}{_ARCHIVE}"
                directory = self.root / "overlay" / layer.id
                if not target.exists() and (directory / tar_split.DRAFT).exists():
                    tar_split.complete(directory, target)
                if layer.id not in self._checked:
                    tar_split.check_paths(directory, target)
                    self._checked.add(layer.id)

    def sweep(self, unused_since: datetime) -> None:
        """Remove what a killed skopeo has left, and old layers that no image has. Blocking.

        No skopeo process may use the storage now.

        Args:
            unused_since: Remove unused layers that were stored before this time. An interrupted
                pull leaves them for the next one.

        Raises:
            OSError: The list cannot be written, or a mount cannot be removed.
        """
        unmount_below(self.root)
        used = {layer.id for entry in self.images().values() for layer in self.layers_of(entry)}
        complete = self.layers()
        kept = used | {key for key, each in complete.items() if each.created >= unused_since}
        # The layers below a kept one are needed too.
        for layer_id in tuple(kept):
            while (parent := complete[layer_id].parent) in complete:
                kept.add(parent)
                layer_id = parent
        if self._layers.exists():
            listed = msgspec.json.decode(self._layers.read_bytes())
            remaining = [each for each in listed if each["id"] in kept]
            if len(remaining) != len(listed):
                write_atomically(self._layers, msgspec.json.encode(remaining), durable=True)
        directory = self.root / "overlay"
        for path in directory.iterdir() if directory.is_dir() else ():
            if len(path.name) == _ID_LENGTH and path.name not in kept:
                self._remove_files(path)
            elif _TEST_DIRECTORY.fullmatch(path.name):
                remove_tree(path, ignore_errors=True)
        self.refresh()

    def _remove_files(self, directory: Path) -> None:
        with contextlib.suppress(OSError, ValueError):
            # A link with a short name, for mount options.
            link = Path((directory / "link").read_text(encoding="ascii")).name
            (directory.parent / "l" / link).unlink(missing_ok=True)
        remove_tree(directory, ignore_errors=True)
        (self._layers.parent / f"{directory.name}{_ARCHIVE}").unlink(missing_ok=True)

    def refresh(self) -> None:
        """Read the lists again if they have changed. Call this after each use of skopeo.

        Raises:
            ImageError: A list is damaged.
        """
        state = (_identity(self._images), _identity(self._layers))
        if state == self._lists.state:
            return
        images = _load(self._images, list[ImageEntry])
        layers = {each.id: each for each in _load(self._layers, list[Layer])}
        layers = {key: layer for key, layer in layers.items() if layer.is_complete}
        found = {each.id: each for each in images if not each.layer or each.layer in layers}
        by_name = {name: each for each in found.values() for name in each.names or ()}
        self._lists = _Lists(state, found, layers, by_name)

    def _load_config(self, entry: ImageEntry, name: str) -> ImageConfig:
        try:
            architecture, config = parse_config(self.read_config(entry))
        except (OSError, ValueError, RecursionError) as error:
            raise ImageUnusableError(
                f"image {name}: its configuration cannot be used: {error}"
            ) from None
        if architecture not in ("", ARCHITECTURE):
            raise ImageUnusableError(
                f"image {name}: it is for {architecture}, but this node has {ARCHITECTURE}: "
                "use another image, or another node",
                reason="IMAGE_ARCHITECTURE",
            )
        return config


@contextlib.contextmanager
def _changing(path: Path) -> Iterator[list[dict[str, Any]]]:
    """Yield the content of a list, and write it again at the end. Blocking.

    This can be done while skopeo uses the storage: it locks the same file, and reads the list again
    after the content of that file has changed.
    """
    with _list_lock, path.with_suffix(".lock").open("r+b", buffering=0) as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        listed = msgspec.json.decode(path.read_bytes())
        yield listed
        write_atomically(path, msgspec.json.encode(listed), durable=True)
        lock.write(os.urandom(_LOCK_BYTES))


def parse_config(content: bytes) -> tuple[str, ImageConfig]:
    """Return the architecture and the settings in an OCI image configuration.

    Raises:
        ValueError: It is not a valid configuration.
    """
    file = msgspec.json.decode(content, type=_ConfigFile)
    found = file.config or _ContainerConfig()
    texts = [found.user, found.working_dir, found.stop_signal, *(found.env or ())]
    if any("\0" in text for text in (*texts, *(found.entrypoint or ()), *(found.cmd or ()))):
        raise ValueError("it has a text with a zero byte")
    pairs = (text.partition("=") for text in found.env or ())
    directory = found.working_dir
    return file.architecture, ImageConfig(
        user=found.user,
        environment={key: value for key, _, value in pairs if key},
        working_directory=os.path.normpath(f"/{directory.lstrip('/')}") if directory else "",
        entrypoint=tuple(found.entrypoint or ()),
        command=tuple(found.cmd or ()),
        stop_signal=found.stop_signal,
        volumes=tuple(path for path in found.volumes or {} if path.startswith("/")),
    )


def _identity(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except FileNotFoundError:
        return None
    return (found.st_ino, found.st_mtime_ns, found.st_size)


def _load(path: Path, kind: type[list[_T]]) -> list[_T]:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return []
    except msgspec.MsgspecError as error:
        raise ImageError(
            f"the agent's image storage is damaged: stop the agent, and remove the directory "
            f"{path.parents[1]} ({error})"
        ) from None
