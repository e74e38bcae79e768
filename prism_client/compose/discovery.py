"""Finds the files and the variables of a project, with Docker Compose's own variables."""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_client.compose.env_files import add_variables
from prism_client.compose.files import LocalPath
from prism_client.compose.model import ComposeError
from prism_client.compose.variables import Expander

#: Names that Docker Compose looks for in a directory, in its order.
_FILE_NAMES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
#: Names that Docker Compose looks for as an override file in the same directory.
_OVERRIDE_NAMES: Final = tuple(
    f"{stem}.override.{suffix}"
    for stem in ("compose", "docker-compose")
    for suffix in ("yml", "yaml")
)


def find_variables(directory: Path, base: Path, environment: Mapping[str, str]) -> Expander:
    """Return the environment with the variables of the project's env files.

    Args:
        directory: The directory with `.env`.
        base: The base directory of relative paths in COMPOSE_ENV_FILES.
        environment: The caller's variables. Only these can set COMPOSE_ENV_FILES.

    Raises:
        ComposeError: An env file is invalid.
    """
    values = dict(environment)
    with contextlib.suppress(OSError):
        values.setdefault("PWD", os.getcwd())  # Windows has no such variable
    named = [LocalPath("", base, base).join(each).path for each in _named_env_files(environment)]
    # Docker Compose reads the files twice, and takes only its own variables from the first time.
    first = add_variables(Expander(values, []), named or _default_env_files(directory, values))
    values |= {key: each for key, each in first.values.items() if key.startswith("COMPOSE_")}
    return add_variables(Expander(values, []), named or _default_env_files(directory, values))


def add_default_variables(
    variables: Expander, directory: Path, environment: Mapping[str, str]
) -> Expander:
    """Add the `.env` of another directory, into which COMPOSE_FILE has moved the project."""
    if _named_env_files(environment):
        return variables
    return add_variables(variables, _default_env_files(directory, variables.values))


def _named_env_files(environment: Mapping[str, str]) -> list[str]:
    return [each for each in environment.get("COMPOSE_ENV_FILES", "").split(",") if each]


def _default_env_files(directory: Path, values: Mapping[str, str]) -> list[Path]:
    flag = values.get("COMPOSE_DISABLE_ENV_FILE", "").lower()
    if flag not in ("", "0", "f", "false", "1", "t", "true"):
        raise ComposeError(f"COMPOSE_DISABLE_ENV_FILE: {flag!r} is not true or false")
    if flag in ("1", "t", "true") or not os.path.isfile(directory / ".env"):
        return []
    return [LocalPath("", directory, directory).join(".env").inside("variables")]


def find_files(directory: Path, variables: Expander, environment: Mapping[str, str]) -> list[Path]:
    """Return the compose files of a directory. Each overrides the earlier ones.

    Raises:
        ComposeError: There is none, or COMPOSE_FILE is wrong.
    """
    if listed := variables.values.get("COMPOSE_FILE"):
        names = listed.split(variables.values.get("COMPOSE_PATH_SEPARATOR") or os.pathsep)
        for name in names:
            file = LocalPath("", directory, directory).join(name)
            # An env file belongs to the project, so it is as untrusted as a compose file.
            if "COMPOSE_FILE" not in environment:
                file.inside("COMPOSE_FILE")
                LocalPath("", directory, directory).join(Path(name).parent).inside("COMPOSE_FILE")
            if not os.path.isfile(directory / name):
                raise ComposeError(f"COMPOSE_FILE: there is no file {name!r} in {directory}")
        return [directory / name for name in names]
    files: list[Path] = []
    for candidates in (_FILE_NAMES, _OVERRIDE_NAMES):
        found = [name for name in candidates if os.path.isfile(directory / name)]
        if not found and not files:
            raise ComposeError(f"there is no {_FILE_NAMES[0]}")
        if len(found) > 1:
            variables.warnings.append(f"{found[0]} is used, and not {' or '.join(found[1:])}")
        files += [directory / name for name in found[:1]]
    return files
