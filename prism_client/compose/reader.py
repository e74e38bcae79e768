"""Reads a compose file, and refuses the features that sandboxes do not support."""

import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from prism_client.compose.discovery import add_default_variables, find_files, find_variables
from prism_client.compose.documents import Parser, read_file
from prism_client.compose.files import Loader, Scope, complete_service
from prism_client.compose.model import ComposeError, ComposeFileError, Project, Service
from prism_client.compose.service import ADDRESSES_HINT, ServiceReader
from prism_client.compose.values import check_keys, expect_mapping, to_flag, to_list, to_text
from prism_client.compose.variables import Expander
from prism_client.containers.volumes import volume_name
from prism_contract.egress import MEMBERS_MAX
from prism_contract.limits import NAME_LENGTH_MAX
from prism_formats.archive import links

_PROJECT_VARIABLE: Final = "COMPOSE_PROJECT_NAME"
#: A project's name is truncated to this length, because it is the prefix of sandbox names.
_NAME_MAX: Final = 40


def read_project(
    path: str | os.PathLike[str],
    *,
    name: str = "",
    profiles: Collection[str] = (),
    variables: Mapping[str, str] | None = None,
) -> Project:
    """Read a compose file.

    Args:
        path: The file, or its directory. For a directory, `compose.override.yaml` is read too,
            unless COMPOSE_FILE names the files.
        name: Name of the project. Default: COMPOSE_PROJECT_NAME, then the name in the file, then
            the name of the directory.
        profiles: Services with one of these profiles are included. Default: COMPOSE_PROFILES.
        variables: Values for variables. Default: the environment. The file `.env` beside the
            compose file adds more values.

    Raises:
        ComposeError: The file is invalid, or uses a feature that Prism does not support.
    """
    environment = os.environ if variables is None else variables
    path = Path(path)
    files = [path]
    try:
        if os.path.isdir(path):
            root = _resolve(path)
            known = find_variables(root, root, environment)
            files = find_files(root, known, environment)
            directory = _resolve(files[0].parent)
            if directory != root:
                known = add_default_variables(known, directory, environment)
        else:
            root = directory = _resolve(path.parent)
            known = find_variables(directory, Path(), environment)
        scope = Scope(directory, root if directory.is_relative_to(root) else directory, known)
        link = _name_as_typed(path if os.path.isdir(path) else path.parent, environment)
        return _load_project(files, scope, name, profiles, link if directory == root else "")
    except ComposeFileError:
        raise
    except ComposeError as error:
        raise ComposeError(f"{' or '.join(map(str, files))}: {error.message}") from None


def parse_project(
    files: Sequence[str | Path],
    directory: Path,
    variables: Mapping[str, str],
    *,
    name: str = "",
    profiles: Collection[str] = (),
) -> Project:
    """Return the project that compose files describe.

    Args:
        files: The text or the path of each file. Each file overrides the earlier ones.
        directory: Directory of the files, for relative paths.
        variables: Values for variables.
        name: As for `read_project`.
        profiles: As for `read_project`.

    Raises:
        ComposeError: As for `read_project`.
    """
    directory = _resolve(directory)
    known = find_variables(directory, Path(), variables)
    return _load_project(files, Scope(directory, directory, known), name, profiles)


def _resolve(directory: Path) -> Path:
    try:
        return Path(links.resolve(directory))
    except OSError as error:
        raise ComposeFileError(f"{directory}: {error.strerror}") from None


def _name_as_typed(directory: Path, environment: Mapping[str, str]) -> str:
    """Return the name of a directory in the path that the user has typed, which can be a link."""
    current = environment.get("PWD", "")
    if not directory.is_absolute() and os.path.realpath(current) == os.getcwd():
        directory = current / directory
    return os.path.basename(os.path.abspath(directory))


def _load_project(
    files: Sequence[str | Path],
    scope: Scope,
    name: str,
    profiles: Collection[str],
    typed_name: str = "",
) -> Project:
    texts = [("", it) if isinstance(it, str) else (str(it), read_file(it)) for it in files]
    known = scope.variables
    warnings = known.warnings
    name = name or known.values.get(_PROJECT_VARIABLE) or _read_name(texts, known)
    # The names of volumes begin with the project's name, so a link must not change it.
    if not name and typed_name.lower() not in ("", scope.directory.name.lower()):
        warnings.append(
            f"the project is named after the directory {scope.directory.name}, but Docker names "
            f"it after the link {typed_name}: set `name` in the compose file"
        )
    name = name or scope.directory.name
    docker_name = re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")
    known = Expander({**known.values, _PROJECT_VARIABLE: docker_name}, warnings)
    contents = Loader().load(texts, replace(scope, variables=known))
    check_keys(
        contents, {"name", "version", "services", "networks", "volumes", "secrets", "configs"}, ""
    )
    if not contents["services"]:
        raise ComposeError("services: there is none")
    active = {*profiles} or {
        each.strip() for each in known.values.get("COMPOSE_PROFILES", "").split(",")
    }
    chosen = {}
    for key, values in contents["services"].items():
        service_profiles = to_list(values.get("profiles") or [], f"services.{key}.profiles")
        if not service_profiles or active & {*service_profiles, "*"}:
            complete_service(values, known, f"services.{key}.")
            chosen[key] = values
    if not chosen:
        raise ComposeError("services: all of them have profiles; choose one with --profile")
    if len(chosen) > MEMBERS_MAX:
        raise ComposeError(f"services: {len(chosen)}; use at most {MEMBERS_MAX}")
    project = to_project_name(name)
    docker_names = _read_volumes(contents.get("volumes"), docker_name or project)
    volumes = {key: volume_name(each) for key, each in docker_names.items()}
    plain_names = _plain_names(_read_volumes(contents.get("volumes"), project))
    networks = _read_networks(contents.get("networks"), docker_name)
    reader = ServiceReader(contents, volumes, networks, warnings)
    services = _in_order([reader.read(key, chosen) for key in chosen])
    shared = frozenset(
        volumes[key]
        for key, settings in (contents.get("volumes") or {}).items()
        # A `name` with the project's prefix can come from ${COMPOSE_PROJECT_NAME}.
        if to_flag((settings or {}).get("external"))
        or not plain_names[key].startswith(f"{project}-")
    )
    old_names = {
        volumes[key]: each
        for key, each in plain_names.items()
        if each != volumes[key] and 0 < len(each) <= NAME_LENGTH_MAX
    }
    return Project(project, services, tuple(dict.fromkeys(warnings)), shared, old_names)


def _read_name(texts: Sequence[tuple[str, str]], variables: Expander) -> str:
    """Return the last `name` in the files. It is read first, because it is a variable too."""
    documents = [each.value for name, text in texts for each in Parser().parse(text, name, None)]
    names = [each["name"] for each in documents if isinstance(each, dict) and each.get("name")]
    return variables.expand(to_text(names[-1]), "name") if names else ""


def to_project_name(text: str) -> str:
    """Convert a text to a valid prefix for sandbox names."""
    return _to_name(text)[:_NAME_MAX].strip("-") or "compose"


def _to_name(text: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def _read_networks(given: Any, project: str) -> dict[str, str]:
    """Return the name of each network."""
    names = {}
    for key, value in {"default": None, **expect_mapping(given or {}, "networks")}.items():
        settings = expect_mapping(value or {}, f"networks.{key}")
        known = {"name", "driver", "internal", "attachable", "labels", "ipam"}
        hints = {"external": "services reach only those of their own project"}
        check_keys(settings, known, f"networks.{key}.", hints)
        if settings.get("driver", "bridge") != "bridge":
            raise ComposeError(f"networks.{key}.driver: not supported")
        if settings.get("ipam") not in (None, {}, {"driver": "default"}):
            raise ComposeError(f"networks.{key}.ipam: not supported: {ADDRESSES_HINT}")
        names[key] = to_text(settings.get("name")) or f"{project}_{key}"
    return names


def _read_volumes(given: Any, project: str) -> dict[str, str]:
    """Return the name of each named volume, as Docker calls it."""
    names: dict[str, str] = {}
    for key, value in expect_mapping(given or {}, "volumes").items():
        settings = expect_mapping(value or {}, f"volumes.{key}")
        check_keys(settings, {"name", "external", "driver", "labels"}, f"volumes.{key}.")
        if settings.get("driver", "local") != "local":
            raise ComposeError(f"volumes.{key}.driver: not supported")
        external = settings.get("external")
        default_name = key if to_flag(external) else f"{project}_{key}"
        if isinstance(external, dict):  # the old syntax, `external: {name: NAME}`
            default_name = to_text(external.get("name")) or default_name
        names[key] = to_text(settings.get("name")) or default_name
    return names


def _plain_names(volumes: Mapping[str, str]) -> dict[str, str]:
    """Return the name that Prism 0.1.0 gave to each volume. A volume with that name is still used.

    Raises:
        ComposeError: Two volumes have the same plain name, so one could get the other's files.
    """
    first: dict[str, str] = {}
    for key, name in volumes.items():
        if first.setdefault(_to_name(name), name) != name:
            raise ComposeError(
                f"volumes.{key}: another volume is {_to_name(name)} in the cluster too: rename one"
            )
    return {key: _to_name(name) for key, name in volumes.items()}


def _in_order(services: Sequence[Service]) -> tuple[Service, ...]:
    """Return the services, each after those that it depends on.

    Raises:
        ComposeError: A service depends on itself, or on one that does not exist.
    """
    remaining = {service.name: service for service in services}
    ordered: dict[str, Service] = {}
    while remaining:
        ready = [each for each in remaining.values() if each.depends_on.keys() <= ordered.keys()]
        if not ready:
            break
        ordered[ready[0].name] = remaining.pop(ready[0].name)
    for service in remaining.values():
        for key in service.depends_on:
            if key not in ordered and key not in remaining:
                raise ComposeError(
                    f"services.{service.name}.depends_on: there is no service {key}, or its "
                    "profile is not chosen"
                )
    if remaining:
        names = ", ".join(remaining)
        raise ComposeError(
            f"services.{next(iter(remaining))}.depends_on: {names} wait for each other"
        )
    return tuple(ordered.values())
