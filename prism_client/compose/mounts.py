"""Reads the volumes, secrets and configs of a service."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from prism_client.compose.files import LocalPath
from prism_client.compose.model import ComposeError, CopiedFile, WritableBind
from prism_client.compose.values import check_keys, expect_mapping, to_flag, to_text
from prism_client.file_mounts import find_volume_conflict


@dataclass
class Mounts:
    """The mounts of a service: volumes, copied files, secrets and configs.

    Attributes:
        warnings: Receives a warning for each difference from Docker.
        files: The files that are copied into the sandbox.
        volumes: The option `volumes` of the sandbox.
        mounts: The option `mounts` of the sandbox.
        directories: The local directory of each bind mount, by target path.
        writable_binds: The bind mounts that are not read-only.
    """

    warnings: list[str]
    files: list[CopiedFile] = field(default_factory=list)
    volumes: dict[str, str] = field(default_factory=dict)
    mounts: list[str] = field(default_factory=list)
    directories: dict[str, Path] = field(default_factory=dict)
    writable_binds: list[WritableBind] = field(default_factory=list)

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
                self.warnings.append(f"{where}: {target} is an ordinary directory, and not a tmpfs")
                if is_nested:
                    self.mounts.append(f"{target}:nocopy")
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
            if entry.keys() & {"uid", "gid", "mode"}:
                self.warnings.append(
                    f"{where}: all users can read {name}: uid, gid and mode are ignored"
                )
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
            self._add_file(CopiedFile(source, target, is_public=True), True, place)

    def check_files(self, where: str) -> None:
        """Check that no file is copied into a named volume. Call it after all mounts are added."""
        files = [each.target for each in self.files if each.target not in self.directories]
        mounts = {each.partition(":")[0]: "" for each in self.mounts if each.startswith("/")}
        mounts |= {each.partition(":")[0]: name for name, each in self.volumes.items()}
        if conflict := find_volume_conflict(files, mounts):
            raise ComposeError(f"{where}: {conflict}")


def _with_modes(target: str, modes: list[str]) -> str:
    return f"{target}:{','.join(modes)}" if modes else target
