"""Manifests and configurations of images, as the OCI image specification defines them.

A registry can send any JSON. No field has the type `Any`, so unknown values cost no memory.
"""

import hashlib
import os
import platform
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.image import ImageConfig
from prism_formats.dockerfile.config import CONFIG_BYTES_MAX

#: The name of this machine's architecture in images.
ARCHITECTURE: Final = {"x86_64": "amd64", "aarch64": "arm64", "i686": "386", "armv7l": "arm"}.get(
    platform.machine(), platform.machine()
)
#: The launcher gets a descriptor for each layer, and can get at most 253. Docker allows 127 layers.
LAYERS_MAX: Final = 200
MEDIA: Final = "application/vnd.oci.image"
#: The key that marks a data set in a configuration. A commit on top of a data set drops it.
_DATA_SET: Final = "prism.data-set"
Digest = Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
#: The items of a list in a configuration. The event loop goes through them at each start.
_ITEMS_MAX: Final = 4096
_Texts = Annotated[list[str], msgspec.Meta(max_length=_ITEMS_MAX)]


class _Platform(msgspec.Struct, frozen=True):
    os: str | None = None
    architecture: str | None = None
    variant: str | None = None


class Descriptor(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """An OCI descriptor: identifies a blob in a registry."""

    digest: Digest
    size: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)]
    media_type: Annotated[str, msgspec.Meta(max_length=200)] = ""
    platform: _Platform | None = None


class Manifest(msgspec.Struct):
    """The manifest of an image; or, with `manifests`, a list of them for several architectures."""

    config: Descriptor | None = None
    layers: list[Descriptor] = []
    manifests: list[Descriptor] | None = None


class _Settings(msgspec.Struct, rename="pascal"):
    user: str | None = None
    env: _Texts | None = None
    working_dir: str | None = None
    entrypoint: _Texts | None = None
    cmd: _Texts | None = None
    stop_signal: str | None = None
    volumes: Annotated[dict[str, msgspec.Raw], msgspec.Meta(max_length=_ITEMS_MAX)] | None = None


class _RootFileSystem(msgspec.Struct):
    diff_ids: list[Digest] | None = None


class _ConfigFile(msgspec.Struct):
    architecture: str = ""
    os: str = ""
    config: _Settings | None = None
    rootfs: _RootFileSystem = msgspec.field(default_factory=_RootFileSystem)
    is_data_set: bool = msgspec.field(default=False, name=_DATA_SET)


class Configuration(NamedTuple):
    """A checked configuration of an image.

    Attributes:
        data: The file.
        digest: The digest of the file, which is also the digest of the image.
        layers: The digests of the archives of its layers, the lowest first.
        is_data_set: Whether it is one layer with files to mount, and no root file system.
    """

    data: bytes
    digest: str
    settings: ImageConfig
    layers: list[str]
    is_data_set: bool = False


def digest_of(data: bytes) -> str:
    """Return the digest of a blob: sha256:…."""
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def parse_manifest(data: bytes) -> Manifest:
    """Return a manifest of OCI or of Docker.

    Raises:
        ValueError: It is invalid.
    """
    try:
        return msgspec.json.decode(data, type=Manifest)
    except (msgspec.MsgspecError, RecursionError):
        raise ValueError("its manifest is invalid") from None


def choose_manifest(index: Manifest) -> Descriptor | None:
    """Return the manifest for this machine; None if there is none.

    If several match, the variant for the oldest processors is chosen: amd64 before amd64/v3.
    A manifest without a platform comes last.
    """
    matching = [
        (found.os is None, found.variant or "", number, each)
        for number, each in enumerate(index.manifests or ())
        if (found := each.platform or _Platform()) == _Platform()
        or (found.os, found.architecture) == ("linux", ARCHITECTURE)
    ]
    return min(matching)[-1] if matching else None


def parse_config(name: str, data: bytes) -> Configuration:
    """Return the configuration of an image that this node can run.

    Args:
        name: The image, for errors.
        data: The file.

    Raises:
        ImageUnusableError: It is invalid, for another machine, or has too many layers.
    """
    try:
        if len(data) > CONFIG_BYTES_MAX:
            raise ValueError(f"it has more than {CONFIG_BYTES_MAX >> 20} MiB")
        file = msgspec.json.decode(data, type=_ConfigFile)
        settings = _read_settings(file.config or _Settings())
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise ImageUnusableError(
            f"image {name}: its configuration cannot be used: {str(error)[:200]}"
        ) from None
    if file.architecture not in ("", ARCHITECTURE) or file.os not in ("", "linux"):
        raise ImageUnusableError(
            f"image {name}: it is for {file.os[:20]}/{file.architecture[:20]}, but this node has "
            f"linux/{ARCHITECTURE}: use another image, or another node",
            reason="IMAGE_ARCHITECTURE",
        )
    layers = file.rootfs.diff_ids or []
    if not 0 < len(layers) <= LAYERS_MAX:
        raise ImageUnusableError(
            f"image {name}: it has {len(layers)} layers; use an image with 1 to {LAYERS_MAX}"
        )
    is_data_set = file.is_data_set and len(layers) == 1
    return Configuration(data, digest_of(data), settings, layers, is_data_set)


def _read_settings(found: _Settings) -> ImageConfig:
    texts = [found.user, found.working_dir, found.stop_signal, *(found.env or ())]
    if any(it and "\0" in it for it in (*texts, *(found.entrypoint or ()), *(found.cmd or ()))):
        raise ValueError("it has a text with a zero byte")
    pairs = (text.partition("=") for text in found.env or ())
    directory = found.working_dir
    entrypoint = tuple(found.entrypoint or ())
    return ImageConfig(
        user=found.user or "",
        environment={key: value for key, _, value in pairs if key},
        working_directory=os.path.normpath(f"/{directory.lstrip('/')}") if directory else "",
        entrypoint=() if entrypoint == ("",) else entrypoint,  # as in Docker, [""] means none
        command=tuple(found.cmd or ()),
        stop_signal=found.stop_signal or "",
        volumes=tuple(it for it in found.volumes or {} if it.startswith("/") and "\0" not in it),
    )


def add_layer(base: dict[str, Any], digest: str) -> dict[str, Any]:
    """Return the configuration of an image with one more layer, which a commit has made."""
    created = datetime.now(UTC).isoformat()
    step = {"created": created, "created_by": "prismctl sandbox commit"}
    history = base.get("history")  # `parse_config` has not checked it
    return {
        **base,
        "created": created,
        "rootfs": {"type": "layers", "diff_ids": [*base["rootfs"]["diff_ids"], digest]},
        "history": [*history, step] if isinstance(history, list) else [step],
    }


def config_of_data_set(digest: str) -> dict[str, Any]:
    """Return the configuration of a data set. Nodes of all architectures can use it."""
    history = [{"created_by": "prismctl image import --dir"}]
    return {**config_of_rootfs(digest), "architecture": "", "history": history, _DATA_SET: True}


def config_of_rootfs(digest: str) -> dict[str, Any]:
    """Return the configuration of an image with one layer. It is the same on each node."""
    return {
        "architecture": ARCHITECTURE,
        "os": "linux",
        "config": {},
        "rootfs": {"type": "layers", "diff_ids": [digest]},
        "history": [{"created_by": "prismctl image import --rootfs"}],
    }
