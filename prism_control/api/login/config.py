"""The file of `prismd --login-config`: the identity provider, and who gets which role."""

import logging
import tomllib
from pathlib import Path
from typing import Annotated, Any, TypeAlias
from urllib.parse import SplitResult, urlsplit

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from prism_contract.addresses import Address
from prism_contract.errors import InvalidArgumentError, StartupError
from prism_contract.names import DEFAULT_PROJECT, validate_name
from prism_contract.text_files import TextFileError, read_text

logger = logging.getLogger(__name__)


_Text: TypeAlias = Annotated[str, Meta(min_length=1)]


class Groups(Struct, frozen=True, forbid_unknown_fields=True):
    """The values of `roles_claim` whose people have each role in a project."""

    viewers: frozenset[_Text] = frozenset()
    users: frozenset[_Text] = frozenset()
    admins: frozenset[_Text] = frozenset()


class LoginConfig(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """The identity provider, and who gets which role. The fields are the keys of the file.

    Attributes:
        name: Display name of the provider.
        issuer: The provider's URL. Its discovery document is below this URL.
        client_id: The id under which Prism is registered at the provider.
        client_secret_file: File with the secret of the client; None if it has none.
        audience: The audience that ID tokens must have; usually the client id.
        ca_file: PEM file with the authorities that sign the provider's certificate; None means the
            system's CA certificates.
        scopes: The OAuth scopes that Prism requests.
        prompt: The `prompt` parameter of OpenID Connect; empty means that the provider decides.
        roles_claim: The claim that decides about roles, such as `groups`.
        name_claim: The claim that names a person in the audit log.
        loopback_uri: The redirect URI at which `prismctl` listens for the browser.
        session_minutes: How long a token is valid. The default is a working day: a terminal in a
            sandbox is disconnected when the token expires. A person who leaves the company keeps
            access for up to this time, so it has a limit.
        operators: The values of `roles_claim` whose people are operators.
        projects: The groups of each project, by project name. The default project's name is empty.
    """

    name: str = ""
    issuer: str
    client_id: _Text
    client_secret_file: _Text | None = None
    audience: _Text = ""
    ca_file: _Text | None = None
    scopes: tuple[_Text, ...] = ("openid", "email", "profile")
    prompt: str = ""
    roles_claim: _Text = "groups"
    name_claim: _Text = "email"
    loopback_uri: str = "http://127.0.0.1/callback"
    session_minutes: Annotated[int, Meta(ge=1, le=1440)] = 480
    operators: frozenset[_Text] = frozenset()
    projects: dict[str, Groups] = {}


class LoginConfigFile:
    """The configuration in a file, which is read again when it has changed.

    Args:
        path: The file.

    Raises:
        StartupError: The file cannot be read, or is invalid.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._version = self._find_version()
        #: Whether to read the file again although it has not changed: the error may be temporary.
        self._read_has_failed = False
        try:
            self._config = read_config(path)
        except (OSError, InvalidArgumentError) as error:
            raise StartupError(f"--login-config: {_describe(path, error)}") from None

    def current(self) -> LoginConfig:
        """Return the configuration. If the file has become invalid, the last valid one remains."""
        version = self._find_version()
        is_new = version != self._version
        if is_new or self._read_has_failed:
            self._version = version
            self._read_has_failed = False
            try:
                self._config = read_config(self._path)
                logger.info("--login-config: %s has changed", self._path)
            except (OSError, InvalidArgumentError) as error:
                self._read_has_failed = isinstance(error, OSError)
                if is_new or not self._read_has_failed:
                    logger.error("--login-config: %s", _describe(self._path, error))
        return self._config

    def _find_version(self) -> tuple[int, ...]:
        try:
            status = self._path.stat()
        except OSError:
            return ()
        return status.st_mtime_ns, status.st_ino, status.st_size


def read_config(path: Path) -> LoginConfig:
    """Return the configuration in a file. Relative paths in it begin at its directory.

    Raises:
        InvalidArgumentError: The file is invalid.
        OSError: The file cannot be read.
    """
    text = read_text(path)
    try:
        return parse_config(tomllib.loads(text), path.parent)
    except ValueError as error:  # also from TOML
        raise InvalidArgumentError(f"is not valid TOML: {error}") from None


def parse_config(table: dict[str, Any], directory: Path) -> LoginConfig:
    """Return the configuration in a table of TOML.

    Raises:
        InvalidArgumentError: A key is unknown, missing, or has an invalid value.
    """
    try:
        config = msgspec.convert(table, LoginConfig)
    except msgspec.ValidationError as error:
        raise InvalidArgumentError(str(error).replace("`$.", "`")) from None
    check_url(config.issuer, "issuer")
    _check_loopback_uri(config.loopback_uri)
    return replace(
        config,
        name=config.name or urlsplit(config.issuer).hostname,
        client_secret_file=config.client_secret_file and str(directory / config.client_secret_file),
        audience=config.audience or config.client_id,
        ca_file=config.ca_file and str(directory / config.ca_file),
        scopes=tuple(dict.fromkeys(("openid", *config.scopes))),
        projects={
            "" if name == DEFAULT_PROJECT else validate_name(name, "projects"): groups
            for name, groups in config.projects.items()
        },
    )


def check_url(url: str, name: str) -> str:
    """Return a URL if it is safe to send secrets there: HTTPS, or this machine.

    Raises:
        InvalidArgumentError: The URL is not safe.
    """
    parts = _split_url(url)
    is_safe = parts is not None and (
        parts.scheme == "https" or (parts.scheme == "http" and _is_loopback(parts.hostname))
    )
    if not is_safe or not url.isascii() or not url.isprintable() or " " in url:
        raise InvalidArgumentError(
            f"{name}: {url[:200]!r} must be a valid URL that begins with https://"
        )
    return url


def _split_url(url: str) -> SplitResult | None:
    """Return the parts of a URL; None if its host or its port is invalid."""
    try:
        parts = urlsplit(url)
        _ = parts.port  # raises a ValueError if the port is not a number, or is too large
    except ValueError:
        return None
    return parts if parts.hostname else None


def _is_loopback(host: str | None) -> bool:
    return host is not None and Address(host, 0).is_loopback


def _check_loopback_uri(url: str) -> None:
    parts = _split_url(url)
    if parts is None or parts.scheme != "http" or not _is_loopback(parts.hostname) or parts.query:
        raise InvalidArgumentError(
            "loopback-uri: must be an address of the person's own machine, such as "
            "http://localhost:18000/callback"
        )


def _describe(path: Path, error: OSError | InvalidArgumentError) -> str:
    if isinstance(error, TextFileError):
        return error.message
    if isinstance(error, InvalidArgumentError):
        return f"{path}: {error.message}"
    return f"{path}: {error.strerror}"
