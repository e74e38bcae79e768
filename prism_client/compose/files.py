"""Combines the files of a project: `include`, `extends`, and files that override others.

In the result, each key that has a short and a long syntax uses the long one, as in the output of
`docker compose config`.
"""

import os
import posixpath
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import reduce
from pathlib import Path
from typing import Any, Final

from prism_client.compose.documents import Document, Parser, read_file
from prism_client.compose.env_files import add_variables, read_env_file, read_raw_file
from prism_client.compose.model import ComposeError
from prism_client.compose.values import (
    Timestamp,
    check_keys,
    expect_list,
    expect_mapping,
    to_flag,
    to_list,
    to_pairs,
    to_text,
)
from prism_client.compose.variables import Expander
from prism_contract.names import SECRETS_DIRECTORY
from prism_formats.archive import links

#: Maximum nesting depth of `include` and `extends`.
_DEPTH_MAX: Final = 16
#: Keys of a service whose lists replace those of earlier files. All other lists are appended.
_REPLACED: Final = (("command",), ("entrypoint",), ("healthcheck", "test"))
#: Keys of a service with a mapping or a list of NAME=VALUE, in which the last value of a name wins.
_PAIRS: Final = (("environment",), ("labels",), ("build", "args"))
#: Keys of a service that become a list when they are merged.
_LISTED: Final = (*_PAIRS, ("extra_hosts",), ("tmpfs",))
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


class Loader:
    """Loads the files of one project."""

    def __init__(self) -> None:
        self._parser = Parser()
        #: For each service, secret and config, the root and the owner of the files that name it.
        self._roots: dict[str, tuple[Path, Path]] = {}
        #: The files that `extends` names. Each counts towards the size limit only once.
        self._extended: dict[tuple[Path, Expander], Document] = {}

    def load(self, files: Sequence[tuple[str, str]], scope: Scope) -> dict[str, Any]:
        """Return the merged contents of files, which `complete_service` must finish.

        Args:
            files: The name and the text of each file. Each overrides the earlier ones.
            scope: The context of all files.

        Raises:
            ComposeError: A file is invalid.
        """
        merged: dict[str, Any] = {}
        for name, text in files:
            for document in self._parser.parse(text, name, scope.variables):
                contents = self._load_document(document, scope)
                merged = _merge(_without(merged, document.replaced, scope), contents)
                for key in contents["services"]:
                    _remove_repeated(merged["services"][key])
        values = scope.variables.values
        for service in merged["services"].values():
            if (build := service.get("build")) is not None:
                service["build"] = {"context": scope.locate("."), **build}
            # Only this form gets values from the env files of an included project.
            if isinstance(entries := service.get("environment"), list):
                service["environment"] = [
                    f"{each}={values[each]}" if each in values else each for each in entries
                ]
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
        merged: dict[str, Any] = _merge(_without(included, document.replaced, scope), contents)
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
            included = self.load([(str(it.path), read_file(it.path)) for it in files], inner)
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
        if any(document is each for each in self._extended.values()):
            _remove_repeated(values)  # Docker loads such a file by itself first
        if not extends:
            return values
        where += ".extends"
        settings = extends if isinstance(extends, dict) else {"service": extends}
        check_keys(settings, {"service", "file"}, f"{where}.")
        other = document
        directory = scope.directory
        if settings.get("file"):
            path = scope.locate(settings["file"]).inside(where)
            key = (path, scope.variables)
            if key not in self._extended:
                documents = self._parser.parse(read_file(path), str(path), scope.variables)
                if len(documents) > 1:
                    raise ComposeError(f"{where}: {path} has several documents: remove its `---`")
                self._extended[key] = documents[0]
            other = self._extended[key]
            directory = path.parent
        base = to_text(settings.get("service"))
        if base not in expect_mapping(expect_mapping(other.value, where).get("services"), where):
            raise ComposeError(f"{where}: there is no service {base}")
        inherited = self._load_service(other, base, scope.enter(directory, where))
        self._parser.count(_count_values(inherited), where)
        keys = ("services", name)
        inherited = _without(inherited, document.replaced, scope, keys)
        merged: dict[str, Any] = _merge(inherited, values, keys)
        _warn_about_lost_values(values, merged, scope, f"services.{name}")
        return merged


def _warn_about_lost_values(own: Any, merged: Any, scope: Scope, where: str) -> None:
    """Warn if an inherited value wins. Docker skips an entry that an earlier service has too."""
    for keys in _PAIRS:
        place = ".".join((where, *keys))
        given, result = (
            reduce(lambda it, key: (it or {}).get(key), keys, each) for each in (own, merged)
        )
        if not given:
            continue
        values = to_pairs(result, place)
        scope.variables.warnings.extend(
            f"{place}.{name} keeps its inherited value, as in Docker, because `extends` has "
            "already replaced this one: extend the service that has it"
            for name, value in to_pairs(given, place).items()
            if values.get(name) != value
        )


def _count_values(value: Any) -> int:
    """Return the number of scalars in nested mappings and lists."""
    if isinstance(value, dict):
        return sum(map(_count_values, value.values()))
    return sum(map(_count_values, value)) if isinstance(value, list) else 1


def _merge(earlier: Any, later: Any, keys: tuple[str, ...] = ()) -> Any:
    """Merge the two values of a key path. The later one overrides the earlier one."""
    key = keys[2:] if keys[:1] == ("services",) else ()
    if key in _REPLACED or earlier is None:
        return later
    if later is None:
        return earlier
    if key in _LISTED:
        earlier = _to_entries(earlier, ".".join(keys))
        later = _to_entries(later, ".".join(keys))
    if isinstance(earlier, dict) and isinstance(later, dict):
        return earlier | {it: _merge(earlier.get(it), later[it], (*keys, it)) for it in later}
    if isinstance(earlier, list) and isinstance(later, list):
        if len(key) == 1 and key[0] in _BY_TARGET:
            return earlier + later  # `_remove_repeated` keeps the last entry of each target
        # By their text, because a search in the list would take quadratic time.
        added = {repr(each): each for each in later}
        for each in earlier:
            added.pop(repr(each), None)
        return earlier + list(added.values())
    return later


def _to_entries(value: Any, where: str) -> list[str]:
    """Return a list, or a mapping as a list of NAME=VALUE."""
    if not isinstance(value, dict):
        return to_list(value, where)
    return sorted(
        name if each is None else f"{name}={to_text(each)}"
        for name, given in value.items()
        for each in (given if isinstance(given, list) else [given])
    )


def _remove_repeated(service: dict[str, Any]) -> None:
    """Keep one entry of each name, target or path: the last one, at the position of the first."""
    if service.get("build"):
        service["build"] = dict(service["build"])  # services that extend each other share it
    for *parents, key in _PAIRS:
        values = (service.get(parents[0]) or {}) if parents else service
        if isinstance(values.get(key), list):
            values[key] = list({each.partition("=")[0]: each for each in values[key]}.values())
    for key, field in (("env_file", "path"), *((each, "target") for each in _BY_TARGET)):
        service[key] = list({each[field]: each for each in service.get(key) or []}.values())


def _without(
    values: Any, removed: Sequence[tuple[str, ...]], scope: Scope, keys: tuple[str, ...] = ()
) -> Any:
    """Return the nested mappings at the key path `keys`, without the entries at other key paths."""
    below = [each for each in removed if each[: len(keys)] == keys and each != keys]
    if below and isinstance(values, list) and keys[2:] in _PAIRS:
        scope.variables.warnings.append(
            f"{'.'.join(below[0])}: its tag has no effect, as in Docker, because the earlier value "
            "is a list or is merged from several files"
        )
    if not below or not isinstance(values, dict):
        return values
    return {
        key: _without(value, below, scope, (*keys, key))
        for key, value in values.items()
        if (*keys, key) not in below
    }


def _to_long_form(values: dict[str, Any], scope: Scope, where: str) -> None:
    """Convert the keys of a service to their long syntax, so that they can be merged."""
    for key, value in values.items():
        place = where + key
        if value is None:
            continue
        if key in ("environment", "labels"):
            values[key] = _check_pairs(value, scope, place)
        elif key == "networks" and not isinstance(value, dict):
            values[key] = dict.fromkeys(to_list(value, place))
        elif key == "depends_on" and not isinstance(value, dict):
            started = {"condition": "service_started", "required": True}
            values[key] = dict.fromkeys(to_list(value, place), started)
        elif key == "build":
            build = dict(value) if isinstance(value, dict) else {"context": value}
            if (context := build.pop("context", None)) is not None:
                build["context"] = scope.locate(context)
            if build.get("args") is not None:
                build["args"] = _check_pairs(build["args"], scope, f"{place}.args")
            values[key] = build
        elif key == "env_file":
            entries = value if isinstance(value, list) else [value]
            described = [each if isinstance(each, dict) else {"path": each} for each in entries]
            values[key] = [each | {"path": scope.locate(each.get("path"))} for each in described]
        elif key == "volumes":
            values[key] = [_to_volume(each, scope, place) for each in expect_list(value, place)]
        elif key in _BY_TARGET:
            base_directory = SECRETS_DIRECTORY if key == "secrets" else "/"
            values[key] = [_to_use(each, base_directory) for each in expect_list(value, place)]


def _check_pairs(value: Any, scope: Scope, where: str) -> dict[str, str | None] | list[str]:
    """Return pairs as texts. They stay a list or a mapping, which Docker merges differently."""
    if not isinstance(value, dict):
        entries = to_list(value or [], where)
        for name, _, _ in (each.partition("=") for each in entries):
            if name != name.rstrip():
                raise ComposeError(f"{where}: {name!r} ends with a space: write NAME=VALUE")
        return entries
    pairs = to_pairs(value, where)
    for name, each in value.items():
        if isinstance(each, Timestamp):
            pairs[name] = each.formatted()
            scope.variables.warnings.append(
                f"{where}.{name} is {pairs[name]!r}, as in Docker: put {each} in quotes to keep it"
            )
    return pairs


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


def complete_service(service: dict[str, Any], variables: Expander, where: str) -> None:
    """Read the env files of a service that runs, and fill in the variables without a value.

    Raises:
        ComposeError: An env file is missing or invalid.
    """

    def with_values(given: Any, key: str) -> dict[str, str | None]:
        pairs = to_pairs(given, where + key).items()
        return {name: variables.values.get(name) if it is None else it for name, it in pairs}

    if (build := service.get("build")) is not None:
        service["build"] = build | {"args": with_values(build.get("args"), "build.args")}
    service["labels"] = to_pairs(service.get("labels"), f"{where}labels")
    explicit = with_values(service.get("environment"), "environment")
    known = {key: value for key, value in explicit.items() if value is not None}
    reader = Expander({**known, **variables.values}, variables.warnings)
    from_files = dict[str, str]()
    for entry in service.pop("env_file"):
        check_keys(entry, {"path", "required", "format"}, f"{where}env_file.")
        path = entry["path"].inside(f"{where}env_file")
        if not os.path.exists(path) and not to_flag(entry.get("required", True)):
            continue
        if entry.get("format") == "raw":
            from_files |= read_raw_file(path, reader)
        elif not entry.get("format"):
            from_files |= read_env_file(path, reader, from_files)
        else:
            raise ComposeError(f"{where}env_file.format: only `raw` is supported")
    service["environment"] = from_files | explicit
