"""The credentials for image registries: those of projects, of this node, and of the cluster."""

import json
import subprocess
from base64 import b64decode
from collections.abc import Iterable, Mapping
from pathlib import Path
from subprocess import SubprocessError
from typing import Any, Final, NamedTuple

from prism_agent.data.images.errors import ImageError
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.image_names import parse_registry
from prism_contract.names import DEFAULT_PROJECT
from prism_contract.text_files import TextFileError, read_text

#: Parts of Docker's config.json that say where credentials are.
_CONFIG_SECTIONS: Final = ("auths", "credHelpers", "credsStore")
#: A credential helper that takes longer is killed.
_HELPER_TIMEOUT_S: Final = 30.0
#: The output of a Docker credential helper that has no credentials for a registry.
_NOT_FOUND: Final = b"credentials not found"
#: The user name that a credential helper returns with an identity token.
IDENTITY_TOKEN: Final = "<token>"  # noqa: S105


class Login(NamedTuple):
    """The credentials for a registry."""

    username: str
    password: str

    def __repr__(self) -> str:
        """Return a text without the password, because it can get into a log."""
        return f"Login({self.username!r})"


def check_credentials(path: Path) -> Path:
    """Return the path of a `--registry-auth` file if it has the format of Docker's config.json.

    Raises:
        StartupError: It cannot be read, or has another format.
    """
    try:
        content = json.loads(read_text(path))
    except TextFileError as error:
        raise StartupError(f"--registry-auth: {error}") from None
    except (OSError, ValueError) as error:
        raise StartupError(f"--registry-auth: {path}: {error}") from None
    if not isinstance(content, dict) or not content.keys() & set(_CONFIG_SECTIONS):
        raise StartupError(
            f"--registry-auth: {path} has no `auths`: use the file ~/.docker/config.json that "
            "`docker login` writes"
        )
    return path


class Credentials:
    """Combines the credentials for each pull. The cluster's credentials are never stored on disk.

    A project's own credentials for a registry come first, then this node's credentials file, and
    last the cluster's credentials.

    Args:
        file: The node's own file, in the format of Docker's config.json; None means that it has
            none. It is read again for each pull.
    """

    def __init__(self, file: Path | None) -> None:
        self._file = file
        #: Owner as in `set_logins` → registry → credentials.
        self._logins: dict[str, dict[str, Login]] = {}

    def set_logins(self, logins: Iterable[tuple[str, str, str]], owner: str = "") -> None:
        """Replace the credentials of the cluster or of a project.

        Args:
            logins: Registry, user name and password of each.
            owner: The project, as in `OwnedName`, or "default". Empty means the cluster.
        """
        self._logins[owner] = {
            registry: Login(username, password) for registry, username, password in logins
        }

    def keep_projects(self, owners: Iterable[str]) -> None:
        """Forget the credentials of all projects except the given ones."""
        owners_to_keep = {"", *owners}
        self._logins = {
            owner: each for owner, each in self._logins.items() if owner in owners_to_keep
        }

    def find(self, repository: str, owner: str = "", *, project_only: bool = False) -> Login | None:
        """Return the credentials for a repository; None if there are none. Blocking.

        Args:
            repository: Its registry and its path.
            owner: The project that uses them, as in `OwnedName`.
            project_only: Whether to use only the project's credentials.

        Raises:
            ImageError: The node's own file cannot be read, or a program that it names fails.
        """
        registry = repository.partition("/")[0]
        own = self._logins.get(owner or DEFAULT_PROJECT, {}).get(registry)
        if own is not None or project_only:
            return own
        content = self._read_file()
        try:
            for key, helper in (content.get("credHelpers") or {}).items():
                if helper and _registry_of(key) == registry and (login := _ask_helper(helper, key)):
                    return login
            # An entry can cover a path in a registry. The longest match wins.
            auths = content.get("auths") or {}
            entries = {_registry_of(key): each for key, each in auths.items() if each}
            for key in sorted(entries, key=len, reverse=True):
                if f"{repository}/".startswith(f"{key}/") and (login := _read_entry(entries[key])):
                    return login
            if store := content.get("credsStore"):
                # `docker login` leaves an empty entry, whose key is the address in the store.
                keys = [key for key in auths if _registry_of(key) == registry]
                if login := _ask_helper(str(store), keys[0] if keys else registry):
                    return login
        except (AttributeError, TypeError, ValueError) as error:
            raise ImageError(f"the node's credentials for {registry}: {error}") from None
        return self._logins.get("", {}).get(registry)

    def _read_file(self) -> dict[str, Mapping[str, Any]]:
        if self._file is None:
            return {}
        try:
            return dict(json.loads(read_text(self._file)))
        except (OSError, ValueError, TypeError, TextFileError) as error:
            raise ImageError(
                f"the node cannot read its credentials: --registry-auth: {self._file}: {error}"
            ) from None


def _read_entry(entry: Mapping[str, str]) -> Login | None:
    """Return the credentials in an entry of `auths`."""
    if token := entry.get("identitytoken"):
        return Login(IDENTITY_TOKEN, str(token))
    username, _, password = b64decode(entry.get("auth", "")).decode().partition(":")
    if not username:
        username = str(entry.get("username") or "")
        password = str(entry.get("password") or "")
    return Login(username, password) if username else None


def _ask_helper(helper: str, registry: str) -> Login | None:
    """Return the credentials that a program `docker-credential-NAME` stores.

    Raises:
        ImageError: The program fails.
    """
    try:
        result = subprocess.run(  # noqa: S603
            [f"docker-credential-{helper}", "get"],
            input=registry.encode(),
            capture_output=True,
            timeout=_HELPER_TIMEOUT_S,
            check=False,
        )
        if result.returncode != 0 and _NOT_FOUND in result.stdout:
            return None
        result.check_returncode()
        answer = json.loads(result.stdout)
        return Login(str(answer["Username"]), str(answer["Secret"]))
    except (KeyError, TypeError, ValueError, OSError, SubprocessError) as error:
        raise ImageError(f"the node's credentials for {registry}: {error}") from None


def _registry_of(key: str) -> str:
    """Return the registry of a key in config.json. A key for a part of a registry is unchanged."""
    try:
        return parse_registry(key)
    except InvalidArgumentError:
        return key
