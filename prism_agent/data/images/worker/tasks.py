"""The tasks of the worker: archives, Dockerfile instructions and settings of images."""

import io
import itertools
import json
import posixpath
import re
import tarfile
from typing import IO, Any, Final

import msgspec

from prism_agent.data.images.manifests import choose_manifest, parse_manifest
from prism_agent.data.images.worker.protocol import ArchivedImage, UnreadableError
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import parse_image
from prism_contract.limits import MIB
from prism_formats.dockerfile.config import CONFIG_BYTES_MAX, apply
from prism_formats.dockerfile.parser import parse_change

#: Larger lists of images are refused.
_LIST_BYTES_MAX: Final = 4 * MIB
#: Size limit for all headers of an archive and its image list. `tarfile` keeps them in memory.
_HEADER_BYTES_MAX: Final = 16 * MIB
_FULL_NAME: Final = "io.containerd.image.name"
_SHORT_NAME: Final = "org.opencontainers.image.ref.name"
#: Files that only an archive of images has.
_IMAGE_ARCHIVE_FILES: Final = frozenset({"manifest.json", "index.json", "oci-layout"})
#: The layers and configurations in an archive of images. They usually come before those files.
_IMAGE_DATA: Final = re.compile(r"blobs(/sha256)?|(blobs/sha256/)?[0-9a-f]{64}([./].*)?")
#: Number of entries in which `check_rootfs` looks for other names.
_CHECKED_ENTRIES_MAX: Final = 2000
#: The parts of a configuration that a new image keeps. The other parts come from old Docker
#: versions, and describe the container in which the image was built.
_KEPT_CONFIG_KEYS: Final = frozenset(
    {"architecture", "variant", "os", "config", "rootfs", "history"}
)


#: The errors that the standard library raises for damaged files.
_PARSE_ERRORS: Final = (
    OSError, tarfile.TarError, ValueError, RecursionError, LookupError, TypeError, AttributeError,
    OverflowError,
)  # fmt: skip


# ── Settings ─────────────────────────────────────────────────────────────────────────────────────


def configure(file: IO[bytes]) -> dict[str, Any]:
    """Return the configuration of an image with other settings.

    Args:
        file: The arguments of `process.configure`, as a JSON object.

    Raises:
        InvalidArgumentError: An instruction or the settings are invalid.
    """
    request = json.load(file)
    base = json.loads(request["base"])
    text = request["settings"]
    try:
        settings = json.loads(text) if text else base.get("config") or {}
    except (ValueError, RecursionError) as error:
        raise InvalidArgumentError(f"settings_json: {error}", field="settings_json") from None
    if not isinstance(settings, dict):
        raise InvalidArgumentError("settings_json: it is not a JSON object", field="settings_json")
    try:
        apply(settings, map(parse_change, request["changes"]))
    except (TypeError, AttributeError):
        text = "settings_json: a setting that the changes use has the wrong type"
        raise InvalidArgumentError(text, field="settings_json") from None
    config = {
        **{key: value for key, value in base.items() if key in _KEPT_CONFIG_KEYS},
        "config": settings,
    }
    if len(json.dumps(config)) > CONFIG_BYTES_MAX:
        raise InvalidArgumentError(
            f"changes: the configuration would have more than {CONFIG_BYTES_MAX >> 20} MiB",
            field="changes",
        )
    return config


# ── Archives of images ───────────────────────────────────────────────────────────────────────────


class _HeaderFile(io.FileIO):
    """An archive of which only the headers and the list of images are read."""

    _remaining_bytes = _HEADER_BYTES_MAX

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or not 0 <= size <= self._remaining_bytes:
            raise tarfile.ReadError("its headers are too large")
        self._remaining_bytes -= size
        return super().read(size) or b""


class _Archive:
    """The files in a tar file. Links lead only to other files in it."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = _HeaderFile(file.fileno(), closefd=False)
        with tarfile.open(fileobj=self._file, mode="r:") as archive:
            # `tar -cf layout.tar .` puts ./ before the names.
            self._members = {posixpath.normpath(each.name): each for each in archive}

    def find(self, name: str) -> tuple[int, int] | None:
        """Return the position and the size of a file; None if there is none."""
        member = self._members.get(posixpath.normpath(name))
        # `docker save` writes a link for a layer that is equal to another one.
        if member is not None and (member.issym() or member.islnk()):
            parent = posixpath.dirname(member.name) if member.issym() else ""
            member = self._members.get(posixpath.normpath(posixpath.join(parent, member.linkname)))
        if member is None or not member.isreg() or member.issparse() or member.size < 0:
            return None
        return member.offset_data, member.size

    def require(self, name: str) -> tuple[int, int]:
        if (found := self.find(name)) is None:
            raise ValueError(f"it has no file {name[:100]}")
        return found

    def read(self, name: str) -> bytes:
        position, size = self.require(name)
        if size > _LIST_BYTES_MAX:
            raise ValueError(f"{name[:100]} is too large")
        self._file.seek(position)
        return self._file.read(size)


def list_images(file: IO[bytes]) -> Any:
    """Return an `ArchivedImage` for each image in a tar file of `docker save` or of an OCI layout.

    Raises:
        UnreadableError: It is not such a file.
        InvalidArgumentError: A name in it is invalid.
    """
    try:
        archive = _Archive(file)
        # Newer versions of Docker write both lists; the first one has the names.
        if archive.find("manifest.json"):
            return msgspec.to_builtins(_list_docker(archive))
        if archive.find("index.json"):
            return msgspec.to_builtins(_list_layout(archive))
    except _PARSE_ERRORS as error:
        raise UnreadableError(str(error)) from None
    raise UnreadableError(
        "it has neither manifest.json nor index.json; for a root file system, add --rootfs"
    )


def _list_docker(archive: _Archive) -> list[ArchivedImage]:
    return [
        ArchivedImage(
            _complete_reference(name),
            archive.require(each["Config"]),
            [*map(archive.find, each["Layers"])],
        )
        for each in json.loads(archive.read("manifest.json"))
        for name in each.get("RepoTags") or [""]
    ]


def _list_layout(archive: _Archive) -> list[ArchivedImage]:
    def path(digest: str) -> str:
        return f"blobs/{digest.replace(':', '/')}"

    images = []
    for each in json.loads(archive.read("index.json"))["manifests"]:
        annotations = each.get("annotations") or {}
        short = annotations.get(_SHORT_NAME, "")
        # A short name such as `latest` is only a tag.
        full = annotations.get(_FULL_NAME) or (short if "/" in short or ":" in short else "")
        manifest = parse_manifest(archive.read(path(each["digest"])))
        if manifest.manifests is not None:
            if (chosen := choose_manifest(manifest)) is None:
                raise ValueError("it has no variant for this node's architecture")
            manifest = parse_manifest(archive.read(path(chosen.digest)))
        if manifest.config is None:
            raise ValueError("a manifest has no configuration")
        layers = [archive.find(path(layer.digest)) for layer in manifest.layers]
        config = archive.require(path(manifest.config.digest))
        images.append(ArchivedImage(_complete_reference(full), config, layers))
    return images


def _complete_reference(name: str) -> str:
    return str(parse_image(name)) if name else ""


def check_rootfs(file: IO[bytes]) -> None:
    """Check that a tar file looks like a root file system, and not like an archive of images.

    Raises:
        UnreadableError: The file is damaged, empty, or an archive of images.
    """
    try:
        source = _HeaderFile(file.fileno(), closefd=False)
        with tarfile.open(fileobj=source, mode="r:") as archive:
            if archive.next() is None:
                raise UnreadableError("it is empty")
            entries = itertools.islice(archive, _CHECKED_ENTRIES_MAX)
            names = (each.name.removeprefix("./") for each in entries)
            others = set(itertools.islice(itertools.filterfalse(_IMAGE_DATA.fullmatch, names), 2))
    except _PARSE_ERRORS as error:
        raise UnreadableError(str(error)) from None
    if others & _IMAGE_ARCHIVE_FILES:
        raise UnreadableError("it is an archive of images: leave out --rootfs")
