"""Reads the files of the Container Device Interface (CDI), which describe devices of the machine.

Podman, Docker and containerd read the same files. The administrator of the machine writes them, or
a program of the vendor such as `nvidia-ctk`. So they are trusted, unlike everything in a sandbox.
"""

import functools
import logging
import os
import posixpath
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Struct

from prism_contract.text_files import TextFileError, read_text

logger = logging.getLogger(__name__)

#: Programs generate these files, so they can be larger than the files that people write.
_FILE_BYTES_MAX: Final = 16 * 2**20

_DEV: Final = "/dev/"
#: A device with this name stands for all others of its kind.
_ALL: Final = "all"
#: Programs of NVIDIA with hooks. The first argument that is not `hook` names the hook.
_NVIDIA_PROGRAMS: Final = frozenset({"nvidia-ctk", "nvidia-cdi-hook"})
#: NVIDIA hooks whose work the agent does inside the sandbox.
_EMULATED_HOOKS: Final = frozenset({"create-symlinks", "update-ldcache"})
#: NVIDIA hooks that most programs do not need. Directories in /dev are readable anyway, nobody in
#: a sandbox can create device nodes, and the others help images with a newer CUDA, and Vulkan.
_SKIPPED_HOOKS: Final = frozenset(
    {
        "chmod",
        "disable-device-node-modification",
        "enable-cuda-compat",
        "update-application-profile",
    }
)

#: An id of a user or group in a sandbox.
_Id: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=65_535)]


class DeviceNode(Struct, frozen=True, rename="camel"):
    """A device file. The ids are those in the sandbox."""

    path: str
    host_path: str = ""
    file_mode: int | None = None
    uid: _Id = 0
    gid: _Id = 0

    @property
    def source(self) -> str:
        """Its path on the host."""
        return self.host_path or self.path


class Mount(Struct, frozen=True, rename="camel"):
    """A file or directory of the host that programs need to use the device, such as a library."""

    host_path: str
    container_path: str
    options: tuple[str, ...] = ()


class Hook(Struct, frozen=True, rename="camel"):
    """A program that other runtimes start on the host for each container, with full privileges.

    It would work on files of the image, so a hostile image could mislead it. It is never started.
    """

    path: str
    args: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        """Name of the hook, such as update-ldcache; the program's name for an unknown hook."""
        program = posixpath.basename(self.path)
        names = (each for each in self.args[1:] if each != "hook")
        return next(names, program) if program in _NVIDIA_PROGRAMS else program

    def values_of(self, option: str) -> list[str]:
        """Return the values of a repeated option, if the agent does the work of the hook."""
        if self.name not in _EMULATED_HOOKS:
            return []
        pairs = zip(self.args, self.args[1:], strict=False)
        return [value for each, value in pairs if each == option]


class NetworkDevice(Struct, frozen=True):
    """A network interface that a device needs in the sandbox. This is not supported."""

    name: str = ""


class Edits(Struct, frozen=True, rename="camel"):
    """The CDI container edits: the device files, mounts and variables that a device needs."""

    env: tuple[str, ...] = ()
    device_nodes: tuple[DeviceNode, ...] = ()
    mounts: tuple[Mount, ...] = ()
    hooks: tuple[Hook, ...] = ()
    additional_gids: tuple[_Id, ...] = ()
    net_devices: tuple[NetworkDevice, ...] = ()

    def __add__(self, other: "Edits") -> "Edits":
        """Return the union of two sets of edits, without duplicates."""
        parts = (
            tuple(dict.fromkeys((*getattr(self, name), *getattr(other, name))))
            for name in self.__struct_fields__
        )
        return Edits(*parts)

    @property
    def links(self) -> dict[str, str]:
        """The symbolic links that the sandbox needs, by path, each with its target."""
        pairs = (text.split("::", 1) for hook in self.hooks for text in hook.values_of("--link"))
        return {path: target for target, path in pairs}

    @property
    def library_directories(self) -> list[str]:
        """Directories with libraries that the dynamic linker in the sandbox must find."""
        return [text for hook in self.hooks for text in hook.values_of("--folder")]


class _Device(Struct, frozen=True, rename="camel"):
    name: str
    container_edits: Edits = Edits()


class _File(Struct, frozen=True, rename="camel"):
    kind: str
    devices: tuple[_Device, ...]
    container_edits: Edits = Edits()


def find_devices(directories: Iterable[Path]) -> dict[str, Edits]:
    """Return the devices that sandboxes can have, by their full names, such as nvidia.com/gpu=0.

    A device that the files describe under several names, such as its number and its UUID, has the
    first of these names. Files in later directories take precedence.
    """
    found: dict[str, tuple[_Device, Edits]] = {}
    for file in _files(directories):
        for device in file.devices:
            if device.name != _ALL:
                found[f"{file.kind}={device.name}"] = device, file.container_edits
    devices: dict[str, Edits] = {}
    known: defaultdict[str, list[Edits]] = defaultdict(list)
    for name, (device, common) in found.items():
        own = device.container_edits
        of_kind = known[name.partition("=")[0]]
        if not any(_is_same(own, other) for other in of_kind) and _is_usable(name, common + own):
            of_kind.append(own)
            devices[name] = common + own
    return devices


def _is_same(one: Edits, other: Edits) -> bool:
    """Return whether two entries of one kind describe the same device.

    Two versions of a program may write different numbers of device files for it.
    """
    first, second = ({(n.path, n.source) for n in each.device_nodes} for each in (one, other))
    has_same_files = bool(first and second) and (first <= second or second <= first)
    return has_same_files and one.env == other.env


def _files(directories: Iterable[Path]) -> Iterator[_File]:
    for directory in directories:
        try:
            paths = sorted(directory.iterdir())
        except OSError:
            continue  # most machines have none of these directories
        for path in paths:
            if path.suffix not in (".json", ".yaml"):
                continue
            try:
                status = path.stat()
                if (file := _read(path, status.st_mtime_ns, status.st_size)) is not None:
                    yield file
            except OSError as error:  # not cached: the next attempt may work
                _warn_once("cannot read a CDI file", str(path), str(error))


@functools.lru_cache(maxsize=64)
def _read(path: Path, changed_ns: int, size: int) -> _File | None:
    """Return a file, which is read again only after a change; None if it is invalid."""
    del changed_ns, size
    import yaml  # only nodes with devices need it

    try:
        text = read_text(path, bytes_max=_FILE_BYTES_MAX)
        # The YAML parser refuses JSON that is indented with tabs.
        content = msgspec.json.decode(text) if path.suffix == ".json" else yaml.safe_load(text)
        return msgspec.convert(content, _File)
    except (ValueError, TextFileError, yaml.YAMLError, msgspec.MsgspecError) as error:
        logger.warning("ignoring a CDI file", extra={"path": str(path), "error": str(error)})
        return None


def _is_usable(name: str, edits: Edits) -> bool:
    for hook in edits.hooks:
        if hook.name not in _EMULATED_HOOKS | _SKIPPED_HOOKS:
            kind = name.partition("=")[0]
            _warn_once("sandboxes get devices without the work of a hook", kind, hook.name)
    problem = _problem(edits)
    if problem:
        _warn_once("sandboxes cannot use a device", name, problem)
    return not problem


@functools.lru_cache(maxsize=1024)
def _warn_once(message: str, device: str, why: str) -> None:
    logger.warning(message, extra={"device": device, "why": why})


def _problem(edits: Edits) -> str | None:
    """Return why sandboxes cannot have a device; None means that they can."""
    for node in edits.device_nodes:
        if not posixpath.normpath(node.path).startswith(_DEV):
            return f"{node.path} is not in /dev"
        try:
            mode = os.stat(node.source).st_mode
        except OSError as error:
            return f"{node.source}: {error.strerror}"
        if not (stat.S_ISCHR(mode) or stat.S_ISBLK(mode)):
            return f"{node.source} is not a device"
        if not os.access(node.source, os.R_OK):
            return f"the user of prism-agent cannot open {node.source}"
    for mount in edits.mounts:
        if "rw" in mount.options:
            return f"{mount.host_path} would be writable for all sandboxes that get the device"
        if not os.path.exists(mount.host_path):  # the driver was updated, but not the CDI file
            return f"{mount.host_path} does not exist"
    if any("::" not in text for hook in edits.hooks for text in hook.values_of("--link")):
        return "a value of --link is not TARGET::PATH"
    return "network devices are not supported" if edits.net_devices else None
