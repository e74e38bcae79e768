"""Combines the files of a project: `include`, `extends`, and files that override others.

In the result, each key that has a short and a long syntax uses the long one, as in the output of
`docker compose config`.
"""

import posixpath
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from prism_client.compose.documents import Document, Parser
from prism_client.compose.model import ComposeError
from prism_client.compose.values import (
    check_keys,
    expect_list,
    expect_mapping,
    to_flag,
    to_list,
    to_pairs,
    to_text,
)
from prism_client.compose.variables import Expander, read_limited
from prism_contract.names import SECRETS_DIRECTORY
from prism_formats.archive import links

#: Maximum nesting depth of `include` and `extends`.
_DEPTH_MAX: Final = 16
#: Keys whose lists replace those of earlier files. All other lists are appended.
_REPLACED: Final = frozenset({"command", "entrypoint", "test"})
#: Keys of a service with a list in which a later entry replaces one with the same target.
_BY_TARGET: Final = ("volumes", "secrets", "configs")
_VOLUME: Final = re.compile(r"(?:((?:[A-Za-z]:\\)?[^:]+):)?([^:]+)(?::([^:]+))?")


@dataclass(frozen=True)
class LocalPath:
    """A path on this machine that a compose file names.

    Attributes:
        text: The path as it is written in the file.
        path: The absolute path, with symbolic links resolved.
        root: The directory of the compose file. Files outside of it are not sent to a sandbox,
            because an untrusted compose file could name your private keys.
    """

    text: str
    path: Path
    root: Path

    def join(self, given: Any) -> "LocalPath":
        """Resolve a path relative to this one."""
        text = to_text(given)
        try:
            path = links.resolve(self.path / Path(text).expanduser())
            return LocalPath(text, Path(path), self.root)
        except PermissionError as error:
            raise ComposeError(f"{text}: {error.strerror}") from None
        except (OSError, RuntimeError, ValueError):
            raise ComposeError(f"{text!r} is not a valid path") from None

    @property
    def is_inside(self) -> bool:
        """Whether the path is inside `root`, so that it may be sent to a sandbox."""
        return self.path.is_relative_to(self.root)

    def inside(self, where: str) -> Path:
        """Return the path, after checking that it is inside `root`.

        Raises:
            ComposeError: It is outside of the directory of the compose file.
        """
        if not self.is_inside:
            raise ComposeError(
                f"{where}: {self.text}: is outside of the directory of the compose file, so it is "
                "not sent to a sandbox"
            )
        return self.path


@dataclass(frozen=True)
class Scope:
    """The context in which the variables and paths of a compose file are resolved.

    Attributes:
        directory: The base directory of relative paths.
        root: The directory whose files the compose file may use.
        depth: The depth of nested `include` and `extends`.
        owner: The directory of the included file, if that is outside of the including project.
            It differs from `root` if the `include` has a `project_directory`.
    """

    directory: Path
    root: Path
    variables: Expander
    depth: int = 0
    owner: Path | None = None

    def locate(self, given: Any) -> LocalPath:
        """Resolve a path that the compose file names."""
        return LocalPath("", self.directory, self.root).join(given)

    def enter(self, directory: Path, where: str) -> "Scope":
        """Return the scope of an included file or an extended service."""
        if self.depth >= _DEPTH_MAX:
            raise ComposeError(f"{where}: refers to itself, or is nested too deeply")
        root = self.root if directory.is_relative_to(self.root) else directory
        return Scope(directory, root, self.variables, self.depth + 1, self.owner)


@dataclass(frozen=True)
class _IncludedVariables:
    """An entry of `env_file` with the variables that an included project has already read."""

    values: dict[str, str]


def add_variables(variables: Expander, files: Sequence[Path]) -> Expander:
    """Return the variables with those from env files added, which have lower precedence."""
    from_files: dict[str, str] = {}
    for file in files:
        from_files |= variables.read_file(file, from_files)
    return Expander({**from_files, **variables.values}, variables.warnings)


class Loader:
    """Loads the files of one project."""

    def __init__(self) -> None:
        self._parser = Parser()
        #: For each service, secret and config, the root and the owner of the files that name it.
        self._roots: dict[str, tuple[Path, Path]] = {}
        #: The files that `extends` names. Each counts towards the size limit only once.
        self._extended: dict[tuple[Path, Expander], Document] = {}

    def load(self, texts: Sequence[str], scope: Scope) -> dict[str, Any]:
        """Return the merged contents of files. Each file overrides the earlier ones.

        Raises:
            ComposeError: A file is invalid.
        """
        merged: dict[str, Any] = {}
        for text in texts:
            for document in self._parser.parse(text, scope.variables):
                contents = self._load_document(document, scope)
                merged = _merge(_without(merged, document.replaced), contents)
        for name, service in merged["services"].items():
            _complete(service, scope, f"services.{name}.")
        return merged

    def _load_document(self, document: Document, scope: Scope) -> dict[str, Any]:
        contents = dict(expect_mapping(document.value, "the file"))
        names = expect_mapping(contents.get("services") or {}, "services")
        contents["services"] = {name: self._load_service(document, name, scope) for name in names}
        for kind in ("secrets", "configs"):
            for name, value in expect_mapping(contents.get(kind) or {}, kind).items():
                settings = expect_mapping(value, f"{kind}.{name}")
                if "file" in settings:
                    settings["file"] = scope.locate(settings["file"])
                if (variable := settings.get("environment")) and isinstance(variable, str):
                    settings["content"] = scope.variables.values.get(variable)
        self._claim(contents, scope)
        included: dict[str, Any] = {}
        for entry in expect_list(contents.pop("include", None), "include"):
            included = _merge(included, self._include(entry, scope))
        merged: dict[str, Any] = _merge(_without(included, document.replaced), contents)
        return merged

    def _claim(self, contents: dict[str, Any], scope: Scope) -> None:
        """Refuse definitions that would give a project access to an included project's files."""
        names = [f"services.{name}" for name in contents["services"]]
        for kind in ("secrets", "configs"):
            names += [f"{kind}.{name}" for name in contents.get(kind) or {}]
            for service in contents["services"].values():
                names += [f"{kind}.{each['source']}" for each in service.get(kind) or []]
        # The root counts too: a second `include` of a file could mix in the includer's own code.
        origin = (scope.root, scope.owner or scope.root)
        for name in names:
            if self._roots.setdefault(name, origin) != origin:
                raise ComposeError(
                    f"{name}: belongs to an included file outside of the directory of the compose "
                    "file, so no other file can change or use it"
                )

    def _include(self, entry: Any, scope: Scope) -> dict[str, Any]:
        settings = entry if isinstance(entry, dict) else {"path": entry}
        check_keys(settings, {"path", "project_directory", "env_file"}, "include.")
        files = [scope.locate(each) for each in to_list(settings.get("path"), "include.path")]
        if not files:
            raise ComposeError("include.path: names no file")
        directory = files[0].path.parent
        if "project_directory" in settings:
            directory = scope.locate(settings["project_directory"]).inside("include")
        # The other files would inherit the first file's directory, so all must be inside the root.
        if len(files) > 1:
            for each in files:
                each.inside("include.path")
        elif not files[0].is_inside:
            scope.variables.warnings.append(
                f"include: {files[0].text} is outside of the directory of the compose file, and "
                f"can send the files in {directory} to sandboxes"
            )
        inner = scope.enter(directory, "include")
        if not files[0].is_inside:
            inner = replace(inner, owner=files[0].path.parent)
        given = to_list(settings.get("env_file") or [], "include.env_file")
        defaults = [scope.locate(each).inside("include.env_file") for each in given]
        if not given and (directory / ".env").is_file():
            defaults = [inner.locate(".env").inside("include")]
        inner = replace(inner, variables=add_variables(scope.variables, defaults))
        try:
            included = self.load([read_limited(each.path) for each in files], inner)
        except ComposeError as error:
            raise ComposeError(f"include: {files[0].text}: {error.message}") from None
        included.pop("name", None)
        return included

    def _load_service(self, document: Document, name: str, scope: Scope) -> dict[str, Any]:
        """Return a service in the long form, with the keys of the one that it extends."""
        where = f"services.{name}"
        values = dict(expect_mapping(document.value["services"][name] or {}, where))
        self._parser.count(len(values), where)
        extends = values.pop("extends", None)
        _to_long_form(values, scope, f"{where}.")
        if not extends:
            return values
        where += ".extends"
        settings = extends if isinstance(extends, dict) else {"service": extends}
        other = document
        directory = scope.directory
        if settings.get("file"):
            path = scope.locate(settings["file"]).inside(where)
            key = (path, scope.variables)
            if key not in self._extended:
                self._extended[key] = self._parser.parse(read_limited(path), scope.variables)[0]
            other = self._extended[key]
            directory = path.parent
        base = to_text(settings.get("service"))
        if base not in expect_mapping(expect_mapping(other.value, where).get("services"), where):
            raise ComposeError(f"{where}: there is no service {base}")
        inherited = self._load_service(other, base, scope.enter(directory, where))
        self._parser.count(_count_values(inherited), where)
        replaced = [keys[2:] for keys in document.replaced if keys[:2] == ("services", name)]
        merged: dict[str, Any] = _merge(_without(inherited, replaced), values)
        return merged


def _count_values(value: Any) -> int:
    """Return the number of scalars in nested mappings and lists."""
    if isinstance(value, dict):
        return sum(map(_count_values, value.values()))
    return sum(map(_count_values, value)) if isinstance(value, list) else 1


def _merge(earlier: Any, later: Any, key: str = "") -> Any:
    """Merge two values. The later one overrides the earlier one."""
    # A service, a volume or a network can have such a name too. Its value is a mapping.
    if key in _REPLACED and not isinstance(earlier, dict):
        return later
    if isinstance(earlier, dict) and isinstance(later, dict):
        if key in ("environment", "labels", "args") and not any(
            isinstance(each, dict | list) for each in later.values()
        ):
            return earlier | later
        return earlier | {name: _merge(earlier.get(name), later[name], name) for name in later}
    if isinstance(earlier, list) and isinstance(later, list):
        if key in _BY_TARGET and all(isinstance(each, dict) for each in later):
            return earlier + later  # `_complete` keeps the last entry of each target
        return earlier + [each for each in later if each not in earlier]
    return earlier if later is None else later


def _without(values: Any, removed: Sequence[tuple[str, ...]]) -> Any:
    """Return nested mappings without the entries at the given key paths."""
    if not removed or not isinstance(values, dict):
        return values
    return {
        key: _without(value, [keys[1:] for keys in removed if keys[:1] == (key,)])
        for key, value in values.items()
        if (key,) not in removed
    }


def _to_long_form(values: dict[str, Any], scope: Scope, where: str) -> None:
    """Convert the keys of a service to their long syntax, so that they can be merged."""
    for key, value in values.items():
        place = where + key
        if value is None:
            continue
        if key in ("environment", "labels"):
            values[key] = to_pairs(value, place)
        elif key == "networks" and not isinstance(value, dict):
            values[key] = dict.fromkeys(to_list(value, place))
        elif key == "depends_on" and not isinstance(value, dict):
            started = {"condition": "service_started", "required": True}
            values[key] = dict.fromkeys(to_list(value, place), started)
        elif key == "build":
            build = dict(value) if isinstance(value, dict) else {"context": value}
            if (context := build.pop("context", None)) is not None:
                build["context"] = scope.locate(context)
            values[key] = build | {"args": to_pairs(build.get("args"), f"{place}.args")}
        elif key == "env_file":
            entries = value if isinstance(value, list) else [value]
            described = [each if isinstance(each, dict) else {"path": each} for each in entries]
            values[key] = [each | {"path": scope.locate(each.get("path"))} for each in described]
        elif key == "volumes":
            values[key] = [_to_volume(each, scope, place) for each in expect_list(value, place)]
        elif key in _BY_TARGET:
            base_directory = SECRETS_DIRECTORY if key == "secrets" else "/"
            values[key] = [_to_use(each, base_directory) for each in expect_list(value, place)]


def _to_volume(entry: Any, scope: Scope, where: str) -> dict[str, Any]:
    if isinstance(entry, dict):
        volume = dict(entry)
    elif match := _VOLUME.fullmatch(to_text(entry)):
        source = match[1] or ""
        target = match[2]
        modes = (match[3] or "").split(",")
        volume = {
            "type": "bind" if source.startswith((".", "/", "~")) or ":" in source else "volume",
            "source": source,
            "target": target,
            "read_only": "ro" in modes,
            "volume": {"nocopy": "nocopy" in modes},
        }
    else:
        raise ComposeError(f"{where}: {entry!r} is not a volume such as ./data:/data:ro")
    target = to_text(volume.get("target"))
    if not target.startswith("/") or ":" in target:
        raise ComposeError(f"{where}: {target!r} is not an absolute path")
    # `normpath` keeps two leading slashes.
    volume["target"] = posixpath.normpath("/" + target.lstrip("/"))
    if volume.get("type") == "bind":
        if volume.get("source") is None:
            raise ComposeError(f"{where}: {target}: a bind mount needs a `source`")
        volume["source"] = scope.locate(volume["source"])
    return volume


def _to_use(entry: Any, base_directory: str) -> dict[str, Any]:
    """Return the long syntax of a service's reference to a secret or a config."""
    reference = entry if isinstance(entry, dict) else {"source": entry}
    source = to_text(reference.get("source"))
    target = posixpath.join(base_directory, to_text(reference.get("target") or source))
    return reference | {"source": source, "target": posixpath.normpath(target)}


def _complete(service: dict[str, Any], scope: Scope, where: str) -> None:
    """Fill in a service's project-dependent values, after all its files are merged."""
    variables = scope.variables

    def with_values(pairs: Mapping[str, str | None]) -> dict[str, str | None]:
        return {
            key: variables.values.get(key) if each is None else each for key, each in pairs.items()
        }

    if (build := service.get("build")) is not None:
        service["build"] = {
            "context": scope.locate("."),
            **build,
            "args": with_values(build.get("args", {})),
        }
    explicit = with_values(service.get("environment") or {})
    known = {key: value for key, value in explicit.items() if value is not None}
    reader = Expander({**known, **variables.values}, variables.warnings)
    from_files = dict[str, str]()
    for entry in service.pop("env_file", None) or []:
        if isinstance(entry, _IncludedVariables):
            from_files |= entry.values
            continue
        check_keys(entry, {"path", "required"}, f"{where}env_file.")
        path = entry["path"].inside(f"{where}env_file")
        if path.exists() or to_flag(entry.get("required", True)):
            from_files |= reader.read_file(path, from_files)
    if scope.depth:
        # The including project can still add env files that override these, or reset them.
        service["env_file"] = [_IncludedVariables(from_files)]
        service["environment"] = explicit
    else:
        service["environment"] = from_files | explicit
    for key in _BY_TARGET:
        service[key] = list({each["target"]: each for each in service.get(key) or []}.values())
