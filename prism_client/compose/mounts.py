"""Reads the volumes, secrets and configs of a service."""

import os
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from prism_client.compose.files import LocalPath
from prism_client.compose.model import ComposeError, CopiedFile, WritableBind
from prism_client.compose.values import (
    check_keys,
    expect_mapping,
    to_bytes,
    to_count,
    to_flag,
    to_mode,
    to_text,
)
from prism_client.file_mounts import find_hardening_conflict, find_volume_conflict
from prism_client.hardening import parse_tmpfs
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import SECRETS_DIRECTORY

#: The highest id of a user or a group. The next one means "no change" to the kernel.
_ID_MAX: Final = 2**32 - 2


@dataclass
class Mounts:
    """The mounts of a service: volumes, copied files, secrets and configs.

    Attributes:
        warnings: Receives a warning for each difference from Docker.
        files: The files that are copied into the sandbox.
        volumes: The option `volumes` of the sandbox.
        mounts: The option `mounts` of the sandbox.
        tmpfs: The texts of the option `tmpfs`, by path.
        directories: The local directory of each bind mount, by target path.
        writable_binds: The bind mounts that are not read-only.
    """

    warnings: list[str]
    files: list[CopiedFile] = field(default_factory=list)
    volumes: dict[str, str] = field(default_factory=dict)
    mounts: list[str] = field(default_factory=list)
    tmpfs: dict[str, str] = field(default_factory=dict)
    directories: dict[str, Path] = field(default_factory=dict)
    writable_binds: list[WritableBind] = field(default_factory=list)
    #: The anonymous volumes that need no mount on a writable root.
    _anonymous: list[str] = field(default_factory=list)

    def add_volumes(self, entries: list[Any], names: Mapping[str, str], where: str) -> None:
        """Add the `volumes` of a service.

        Args:
            entries: The entries in their long syntax.
            names: The name in the cluster of each named volume.
            where: The key, for messages.
        """
        for entry in entries:
            known = {
                "type",
                "source",
                "target",
                "read_only",
                "bind",
                "volume",
                "tmpfs",
                "image",
                "consistency",
            }
            check_keys(entry, known, f"{where}.")
            kind = entry.get("type")
            source = entry.get("source")
            target = entry["target"]
            is_read_only = to_flag(entry.get("read_only"))
            settings = expect_mapping(entry.get("volume") or {}, f"{where}.volume")
            check_keys(settings, {"nocopy"}, f"{where}.volume.")
            modes = ["nocopy"] if to_flag(settings.get("nocopy")) else []
            is_nested = any(target.startswith(f"{each['target']}/") for each in entries)
            if kind == "bind":
                self._add_bind(entry["source"], target, is_read_only, where)
            elif kind == "image":
                self._add_image(to_text(source), target, entry.get("image") or {}, where)
            elif kind == "tmpfs":
                options = _tmpfs_options(entry.get("tmpfs") or {}, f"{where}.tmpfs")
                self.add_tmpfs(
                    _with_modes(target, [*options, "ro"] if is_read_only else options), where
                )
            elif kind != "volume":
                raise ComposeError(f"{where}.type: {kind} is not supported")
            elif source:
                name = names.get(to_text(source), "")
                if not name or name in self.volumes:
                    problem = (
                        "is mounted twice" if name else "is missing in the `volumes` of the file"
                    )
                    raise ComposeError(f"{where}: {source}: {problem}")
                self.volumes[name] = _with_modes(target, [*modes, "ro"] if is_read_only else modes)
            # An anonymous volume needs a mount only if it has modes or is below another mount.
            # Otherwise the sandbox's own writable directory has the same effect.
            elif modes or is_read_only or is_nested:
                self.mounts.append(_with_modes(target, [*modes, "seal"] if is_read_only else modes))
            else:
                self._anonymous.append(target)

    def add_tmpfs(self, text: str, where: str) -> None:
        """Add a tmpfs in the form PATH[:OPTIONS]."""
        try:
            self.tmpfs[posixpath.normpath(parse_tmpfs(text).path)] = text
        except InvalidArgumentError as error:
            raise ComposeError(f"{where}: {error.message.removeprefix('tmpfs: ')}") from None

    def _add_image(self, image: str, target: str, settings: Any, where: str) -> None:
        check_keys(expect_mapping(settings, f"{where}.image"), {"subpath"}, f"{where}.image.")
        if not image or image.startswith("/"):
            raise ComposeError(f"{where}: {target}: the `source` must be the name of an image")
        subpath = to_text(settings.get("subpath"))
        self.mounts.append(f"{image}:{target}" + (subpath and f":subpath={subpath}"))

    def _add_bind(self, source: LocalPath, target: str, is_read_only: bool, where: str) -> None:
        path = source.path
        if path.name in ("docker.sock", "podman.sock"):
            raise ComposeError(f"{where}: {source.text}: a sandbox cannot control Docker")
        if not is_read_only:
            self.writable_binds.append(WritableBind(path, target, source.is_inside))
        # `Path.exists` raises an error below a directory that the user cannot enter.
        exists = os.path.exists(path)
        if exists and not path.is_dir():
            self._add_file(CopiedFile(source.inside(where), target), is_read_only, where)
        else:
            self.directories[target] = path
            self.mounts.append(f"{target}:nocopy,seal" if is_read_only else f"{target}:nocopy")
            if not exists or not (source.is_inside or is_read_only):
                reason = "is outside of the project" if exists else "does not exist"
                self.warnings.append(
                    f"{where}: {source.text} {reason}: the sandbox gets an empty directory"
                )
                return
            self.files.append(CopiedFile(source.inside(where), target))

    def _add_file(self, file: CopiedFile, is_read_only: bool, where: str) -> None:
        if isinstance(file.source, Path) and not file.source.is_file():
            raise ComposeError(f"{where}: {file.source}: there is no such regular file")
        self.files.append(file)
        if is_read_only:
            self.mounts.append(f"{file.target}:file,seal")

    def add_uses(self, entries: list[Any], kind: str, defined: Any, where: str) -> None:
        """Add the `secrets` or `configs` of a service.

        Args:
            entries: The entries in their long syntax.
            kind: "secrets" or "configs".
            defined: The value of the same key at the top of the file.
            where: The key of the service, for messages.
        """
        for entry in entries:
            check_keys(entry, {"source", "target", "uid", "gid", "mode"}, f"{where}.")
            name = entry["source"]
            target = entry["target"]
            mode = 0o444 if entry.get("mode") is None else to_mode(entry["mode"], f"{where}.mode")
            owner = ""
            # A file that not all users can read belongs to root by default, as in Docker.
            if entry.keys() & {"uid", "gid", "mode"}:
                owner = ":".join(str(_to_id(entry, key, where)) for key in ("uid", "gid"))
            if (settings := (defined or {}).get(name)) is None:
                raise ComposeError(f"{where}: {name}: is missing in the `{kind}` of the file")
            place = f"{kind}.{name}"
            hints = {"external": "name a secret of the cluster in `x-prism: {secrets: [...]}`"}
            check_keys(
                settings, {"name", "file", "environment", "content", "labels"}, f"{place}.", hints
            )
            if "file" in settings:
                source = settings["file"].inside(f"{place}.file")
            elif settings.get("content") is not None:
                source = to_text(settings["content"])
            else:
                raise ComposeError(f"{place}: needs a `file`, or an `environment` that is set")
            self._add_file(CopiedFile(source, target, mode, owner), True, place)

    def complete(self, where: str, *, is_read_only: bool) -> None:
        """Add the mounts that depend on others, and check that each file can be copied.

        Args:
            where: The key, for messages.
            is_read_only: Whether the root file system is read-only.
        """
        files = [each.target for each in self.files if each.target not in self.directories]
        if is_read_only or self.tmpfs:
            self.mounts += self._anonymous
        has_secrets = any(each.startswith(f"{SECRETS_DIRECTORY}/") for each in files)
        if has_secrets and posixpath.dirname(SECRETS_DIRECTORY) in self.tmpfs:
            self.mounts.append(f"{SECRETS_DIRECTORY}:nocopy")
        mounts = {each.partition(":")[0]: "" for each in self.mounts if each.startswith("/")}
        mounts |= {each.partition(":")[0]: name for name, each in self.volumes.items()}
        writable = {each: f"{each}:file,seal" not in self.mounts for each in files}
        conflict = find_volume_conflict(files, mounts)
        if conflict := conflict or find_hardening_conflict(
            writable, mounts, self.tmpfs, is_read_only
        ):
            raise ComposeError(f"{where}: {conflict}")


def _tmpfs_options(settings: Any, where: str) -> list[str]:
    check_keys(expect_mapping(settings, where), {"size", "mode"}, f"{where}.")
    options = []
    if size := settings.get("size"):
        options.append(f"size={to_bytes(size, f'{where}.size')}")
    if mode := settings.get("mode"):
        options.append(f"mode={to_mode(mode, f'{where}.mode'):o}")
    return options


def _to_id(entry: Mapping[str, Any], key: str, where: str) -> int:
    number = to_count(entry.get(key) or 0, f"{where}.{key}")
    if not 0 <= number <= _ID_MAX:
        raise ComposeError(f"{where}.{key}: must be 0 to {_ID_MAX}")
    return number


def _with_modes(target: str, modes: list[str]) -> str:
    return f"{target}:{','.join(modes)}" if modes else target
