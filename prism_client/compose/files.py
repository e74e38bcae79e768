"""Combines the files of a project: `include`, `extends`, and files that override others.

The result has the long form of each key that has several, as `docker compose config` prints it.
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

#: Files that include or extend each other, and services that do.
_DEPTH_MAX: Final = 16
#: Keys whose lists replace earlier ones. All others are appended.
_REPLACED: Final = frozenset({"command", "entrypoint", "test"})
#: Keys of a service with a list in which a later entry replaces one with the same target.
_BY_TARGET: Final = ("volumes", "secrets", "configs")
_VOLUME: Final = re.compile(r"(?:((?:[A-Za-z]:\\)?[^:]+):)?([^:]+)(?::([^:]+))?")


@dataclass(frozen=True)
class LocalPath:
    """A path on this machine that a compose file names.

    Attributes:
        text: As it is written.
        path: Absolute, and without links.
        root: The directory of that file. Files outside of it are not sent to a sandbox, because an
            untrusted compose file could name your private keys.
    """

    text: str
    path: Path
    root: Path

    def join(self, given: Any) -> "LocalPath":
        """Return a path that is relative to this one."""
        text = to_text(given)
        try:
            path = links.resolve(self.path / Path(text).expanduser())
            return LocalPath(text, Path(path), self.root)
        except PermissionError as error:
            raise ComposeError(f"{text}: {error.strerror}") from None
        except (OSError, RuntimeError, ValueError):
            raise ComposeError(f"{text!r} is no valid path") from None

    @property
    def is_inside(self) -> bool:
        """Whether the path is inside `root`, so that it may be sent to a sandbox."""
        return self.path.is_relative_to(self.root)

    def inside(self, where: str) -> Path:
        """Return the path.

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
        directory: Where relative paths begin.
        root: The directory whose files it may use.
        depth: The depth of nested `include` and `extends`.
    """

    directory: Path
    root: Path
    variables: Expander
    depth: int = 0

    def locate(self, given: Any) -> LocalPath:
        """Return a path of the file."""
        return LocalPath("", self.directory, self.root).join(given)

    def enter(self, directory: Path, where: str) -> "Scope":
        """Return the scope of something that this one includes or extends."""
        if self.depth >= _DEPTH_MAX:
            raise ComposeError(f"{where}: refers to itself, or is nested too deeply")
        root = self.root if directory.is_relative_to(self.root) else directory
        return Scope(directory, root, self.variables, self.depth + 1)


def add_variables(variables: Expander, files: Sequence[Path]) -> Expander:
    """Return variables plus those of some env files, which have lower precedence."""
    found: dict[str, str] = {}
    for file in files:
        found |= variables.read_file(file, found)
    return Expander({**found, **variables.values}, variables.warnings)


class Loader:
    """Loads the files of one project."""

    def __init__(self) -> None:
        self._parser = Parser()
        #: The root of the files that name a service, a secret or a config.
        self._roots: dict[str, Path] = {}

    def load(self, texts: Sequence[str], scope: Scope) -> dict[str, Any]:
        """Return the contents of files, of which each overrides those before it.

        Raises:
            ComposeError: A file is invalid.
        """
        found: dict[str, Any] = {}
        for text in texts:
            for document in self._parser.parse(text, scope.variables):
                contents = self._load_document(document, scope)
                found = _merge(_without(found, document.replaced), contents)
        for name, service in found["services"].items():
            _complete(service, scope, f"services.{name}.")
        return found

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
        """Refuse definitions that would give a project the files of a project that it includes."""
        names = [f"services.{name}" for name in contents["services"]]
        for kind in ("secrets", "configs"):
            names += [f"{kind}.{name}" for name in contents.get(kind) or {}]
            for service in contents["services"].values():
                names += [f"{kind}.{each['source']}" for each in service.get(kind) or []]
        for name in names:
            if self._roots.setdefault(name, scope.root) != scope.root:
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
        if len(files) > 1:  # the others would get the directory of the first one
            for each in files:
                each.inside("include.path")
        elif not files[0].is_inside:
            scope.variables.warnings.append(
                f"include: {files[0].text} is outside of the directory of the compose file, and "
                f"can send the files in {directory} to sandboxes"
            )
        inner = scope.enter(directory, "include")
        given = to_list(settings.get("env_file") or [], "include.env_file")
        defaults = [scope.locate(each).inside("include.env_file") for each in given]
        if not given and (directory / ".env").is_file():
            defaults = [directory / ".env"]
        inner = replace(inner, variables=add_variables(scope.variables, defaults))
        try:
            found = self.load([read_limited(each.path) for each in files], inner)
        except ComposeError as error:
            raise ComposeError(f"include: {files[0].text}: {error.message}") from None
        found.pop("name", None)
        return found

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
        other, directory = document, scope.directory
        if settings.get("file"):
            path = scope.locate(settings["file"]).inside(where)
            other = self._parser.parse(read_limited(path), scope.variables)[0]
            directory = path.parent
        base = to_text(settings.get("service"))
        if base not in expect_mapping(expect_mapping(other.value, where).get("services"), where):
            raise ComposeError(f"{where}: there is no service {base}")
        inherited = self._load_service(other, base, scope.enter(directory, where))
        replaced = [keys[2:] for keys in document.replaced if keys[:2] == ("services", name)]
        merged: dict[str, Any] = _merge(_without(inherited, replaced), values)
        return merged


def _merge(earlier: Any, later: Any, key: str = "") -> Any:
    """Return a value that overrides an earlier one."""
    if key in _REPLACED and not isinstance(later, dict):
        return later
    if isinstance(earlier, dict) and isinstance(later, dict):
        if key in ("environment", "labels", "args") and not any(
            isinstance(each, dict | list) for each in later.values()
        ):
            return earlier | later
        return earlier | {name: _merge(earlier.get(name), later[name], name) for name in later}
    if isinstance(earlier, list) and isinstance(later, list):
        return earlier + [each for each in later if each not in earlier]
    return earlier if later is None else later


def _without(values: Any, removed: Sequence[tuple[str, ...]]) -> Any:
    """Return values without those that have some paths of keys."""
    if not removed or not isinstance(values, dict):
        return values
    return {
        key: _without(value, [keys[1:] for keys in removed if keys[:1] == (key,)])
        for key, value in values.items()
        if (key,) not in removed
    }


def _to_long_form(values: dict[str, Any], scope: Scope, where: str) -> None:
    """Give the keys of a service the form in which they are merged."""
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
            if "context" in build:
                build["context"] = scope.locate(build["context"])
            values[key] = build | {"args": to_pairs(build.get("args"), f"{place}.args")}
        elif key == "env_file":
            entries = value if isinstance(value, list) else [value]
            described = [each if isinstance(each, dict) else {"path": each} for each in entries]
            values[key] = [each | {"path": scope.locate(each.get("path"))} for each in described]
        elif key == "volumes":
            values[key] = [_to_volume(each, scope, place) for each in expect_list(value, place)]
        elif key in _BY_TARGET:
            above = SECRETS_DIRECTORY if key == "secrets" else "/"
            values[key] = [_to_use(each, above) for each in expect_list(value, place)]


def _to_volume(entry: Any, scope: Scope, where: str) -> dict[str, Any]:
    if isinstance(entry, dict):
        found = dict(entry)
    elif match := _VOLUME.fullmatch(to_text(entry)):
        source, target, modes = match[1] or "", match[2], (match[3] or "").split(",")
        found = {
            "type": "bind" if source.startswith((".", "/", "~")) or ":" in source else "volume",
            "source": source,
            "target": target,
            "read_only": "ro" in modes,
            "volume": {"nocopy": "nocopy" in modes},
        }
    else:
        raise ComposeError(f"{where}: {entry!r} is not a volume such as ./data:/data:ro")
    target = to_text(found.get("target"))
    if not target.startswith("/") or ":" in target:
        raise ComposeError(f"{where}: {target!r} is no absolute path")
    found["target"] = posixpath.normpath(target)
    if found.get("type") == "bind":
        found["source"] = scope.locate(found.get("source"))
    return found


def _to_use(entry: Any, above: str) -> dict[str, Any]:
    """Return how a service uses a secret or a config."""
    found = entry if isinstance(entry, dict) else {"source": entry}
    source = to_text(found.get("source"))
    target = posixpath.join(above, to_text(found.get("target") or source))
    return found | {"source": source, "target": posixpath.normpath(target)}


def _complete(service: dict[str, Any], scope: Scope, where: str) -> None:
    """Fill in what depends on the project of a service, when all its files are merged."""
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
    own = with_values(service.get("environment") or {})
    known = {key: value for key, value in own.items() if value is not None}
    reader, found = Expander({**known, **variables.values}, variables.warnings), dict[str, str]()
    for entry in service.pop("env_file", None) or []:
        check_keys(entry, {"path", "required"}, f"{where}env_file.")
        path = entry["path"].inside(f"{where}env_file")
        if path.exists() or to_flag(entry.get("required", True)):
            found |= reader.read_file(path, found)
    service["environment"] = found | own
    for key in _BY_TARGET:
        service[key] = list({each["target"]: each for each in service.get(key) or []}.values())
