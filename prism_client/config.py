"""The client's configuration: the addresses of the cluster, the token and TLS.

Each setting comes from the first of these that has it: an argument, the environment (PRISM_API,
PRISM_PROJECT, PRISM_REGION, PRISM_GATEWAY, PRISM_TLS_CA), the context file
~/.config/prism/context.toml. The token comes from an argument, PRISM_TOKEN, `prismctl login`, or a
control node of this machine. The token also says whether the cluster uses TLS, and with which
authority.
"""

import json
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from prism_client.credentials import find_token
from prism_client.errors import ClientError
from prism_contract import operator_file
from prism_contract.addresses import parse_address
from prism_contract.data_format import DATA_FORMAT, format_problem
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import SANDBOX_WAIT_S
from prism_contract.names import shorten, validate_name
from prism_contract.operator_file import config_directory
from prism_contract.regions import validate_patterns
from prism_contract.text_files import TextFileError, locate_key, read_text
from prism_contract.tokens import split_token

if TYPE_CHECKING:
    from prism_contract.rpc.trust import Authorities

DEFAULT_API: Final = "127.0.0.1:8008"
#: The control nodes of `prismctl up`. Clients fail over to the others if the first one is down.
_LOCAL_CLUSTER: Final = (DEFAULT_API, "127.0.0.1:8009", "127.0.0.1:8010")
#: The prefix of an address that is the path of a Unix socket instead of HOST:PORT.
SOCKET_PREFIX: Final = "unix:"
#: For an address without a port: the default port of `prismd --api`.
_DEFAULT_PORT: Final = 8008
DEFAULT_GATEWAY: Final = "http://localhost:8080"
#: Timeout of a call, unless the user sets one.
TIMEOUT_S_DEFAULT: Final = 30.0
#: Long enough for a restart or an election, short enough for someone who mistyped an address.
CONNECT_TIMEOUT_S_DEFAULT: Final = 3.0

#: The settings in the context file. It can also have the key `format`.
_CONTEXT_KEYS: Final = ("api", "gateway", "project", "region", "tls-ca")

AddressSource = Literal["argument", "PRISM_API", "context file", "default"]


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """The addresses of a cluster and the credentials for it; `load_config` creates one.

    Attributes:
        addresses: API addresses of control nodes as host:port. The client tries them in order.
        address_source: Where the addresses come from.
        members: More addresses of the same cluster, which are tried if `addresses` do not answer.
        tls_ca: Path of the trusted CA certificates. If empty, `fingerprint` applies.
        fingerprint: Fingerprint of the certificate authority to trust. If it and `tls_ca` are
            empty, TLS is not used.
        token: The access token; empty if the cluster needs no token.
        project: Project of all calls. If empty, the token's project or the default project is used.
        region: Region that serves all calls. If empty, the cluster at `addresses` serves them. With
            `any`, or patterns such as `eu-*`, that cluster chooses a region for each new sandbox.
        timeout_s: Timeout for each call, and for each wait for a sandbox.
        connect_timeout_s: How long the client looks for a control node that accepts connections.
        sandbox_wait_s: Timeout for a call on a sandbox, if that is longer than `timeout_s`.
        gateway: URL of the HTTP gateway, for the URLs of ports.
        hides_addresses: Errors name no address, because a gateway passes them on to its clients.
        has_gateway: The user has named a gateway, which may be the default one.
    """

    addresses: tuple[str, ...] = _LOCAL_CLUSTER
    address_source: AddressSource = "default"
    members: tuple[str, ...] = ()
    tls_ca: str = ""
    fingerprint: str = ""
    token: str = field(default="", repr=False)
    project: str = ""
    region: str = ""
    timeout_s: float = TIMEOUT_S_DEFAULT
    connect_timeout_s: float = CONNECT_TIMEOUT_S_DEFAULT
    sandbox_wait_s: float = 0.0
    gateway: str = DEFAULT_GATEWAY
    hides_addresses: bool = False
    has_gateway: bool = False

    def describe(self, address: str) -> str:
        """Return how error messages name the control node at an address."""
        return "a control node" if self.hides_addresses else address

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The metadata of each call: the token, the project and the region."""
        pairs = (
            ("authorization", self.token and f"Bearer {self.token}"),
            ("prism-project", self.project),
            ("prism-region", self.region),
        )
        return tuple(pair for pair in pairs if pair[1])

    @property
    def uses_tls(self) -> bool:
        """Whether the connections use TLS."""
        return bool(self.tls_ca or self.fingerprint)

    def load_authorities(self) -> "Authorities | None":
        """Return the authorities in the file `tls_ca`; None if there is no such setting.

        Raises:
            ClientError: The file is missing or invalid.
        """
        from prism_contract.rpc.trust import Authorities

        if not self.tls_ca:
            return None
        try:
            return Authorities.read(self.tls_ca)
        except TextFileError as error:
            raise ClientError(f"tls-ca: {error}") from None
        except OSError as error:
            raise ClientError(
                f"tls-ca: {self.tls_ca} has no certificates in PEM format: {error.strerror}"
            ) from None


def load_config(
    api: str | None = None,
    timeout_s: float | None = None,
    token: str | None = None,
    project: str | None = None,
    region: str | None = None,
) -> ClientConfig:
    """Return the configuration from the arguments, the environment and the context file.

    Args:
        api: Addresses as HOST:PORT, separated by commas. A missing port is 8008. An address can
            also be `unix:` and the path of the socket in the data directory of a control node.
        timeout_s: Limit for each call and each wait, and for finding a control node.
        token: The access token.
        project: Project of all calls.
        region: Region that serves all calls.

    Raises:
        InvalidArgumentError: An address is not HOST:PORT.
        ClientError: The context file is invalid, or cannot be read.
    """
    # A service may run with the home directory of another user, which it cannot search.
    has_address = api is not None or bool(os.environ.get("PRISM_API"))
    context = {} if has_address and not os.path.exists(_context_path()) else _read_context_file()
    addresses, source = _find_addresses(api, context)
    chosen = _choose_token(token, addresses)
    tls_ca = os.environ.get("PRISM_TLS_CA")
    tls_ca = (_text_of(context, "tls-ca") or "") if tls_ca is None else tls_ca
    members: tuple[str, ...] = ()
    has_no_token = not chosen and token is None and "PRISM_TOKEN" not in os.environ
    if has_no_token and (found := operator_file.find(addresses, checks_fingerprint=not tls_ca)):
        login, allowed = found
        chosen = login.token
        addresses = tuple(allowed)
        members = tuple(login.members)
    gateway = os.environ.get("PRISM_GATEWAY") or _text_of(context, "gateway")
    return ClientConfig(
        addresses,
        source,
        members=members,
        tls_ca=tls_ca,
        fingerprint=split_token(chosen)[1],
        token=chosen,
        project=_choose_name("project", project, context),
        region=_choose_name("region", region, context),
        timeout_s=TIMEOUT_S_DEFAULT if timeout_s is None else timeout_s,
        sandbox_wait_s=SANDBOX_WAIT_S if timeout_s is None else 0.0,
        connect_timeout_s=CONNECT_TIMEOUT_S_DEFAULT if timeout_s is None else timeout_s,
        gateway=gateway or DEFAULT_GATEWAY,
        has_gateway=bool(gateway),
    )


def _find_addresses(
    api: str | None, context: dict[str, Any]
) -> tuple[tuple[str, ...], AddressSource]:
    source: AddressSource
    if api is not None:
        text = api
        source = "argument"
        name = "api"
    elif os.environ.get("PRISM_API"):
        text = os.environ["PRISM_API"]
        source = "PRISM_API"
        name = "PRISM_API"
    elif (from_file := _text_of(context, "api")) is not None:
        text = from_file
        source = "context file"
        name = str(_context_path())
    else:
        return _LOCAL_CLUSTER, "default"
    parts = [part.strip() for part in text.split(",") if part.strip()]
    if not parts:
        raise InvalidArgumentError(f"{name}: no address; write HOST:PORT", field=name)
    return tuple(_parse(part, name) for part in parts), source


def _parse(text: str, name: str) -> str:
    if text.startswith(SOCKET_PREFIX):
        return SOCKET_PREFIX + os.path.abspath(text[len(SOCKET_PREFIX) :])
    return str(parse_address(text, name, _DEFAULT_PORT))


def _choose_token(token: str | None, addresses: tuple[str, ...]) -> str:
    if token is None:
        token = os.environ.get("PRISM_TOKEN")
    if token is None:
        return find_token(addresses)
    token = token.strip()
    if not token.isascii() or not token.isprintable():
        raise InvalidArgumentError(
            "token: contains a line break or other characters that no token has", field="token"
        )
    return token


def _choose_name(setting: str, given: str | None, context: dict[str, Any]) -> str:
    if given is None:
        given = os.environ.get(f"PRISM_{setting.upper()}")
    if given is None:
        return _text_of(context, setting) or ""
    _check_name(setting, given)
    return given


def _check_name(setting: str, name: str) -> None:
    if name:
        (validate_patterns if setting == "region" else validate_name)(name, setting)


def store_default_api(addresses: tuple[str, ...]) -> None:
    """Write addresses into the context file, and keep its other settings.

    Raises:
        ClientError: The file cannot be read or written.
    """
    settings = _read_context_file() | {"api": ",".join(addresses)}
    path = _context_path()
    # JSON and TOML write numbers, texts and lists of texts in the same way.
    text = "".join(
        f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in settings.items()
    )
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ClientError(f"{path}: {error.strerror}") from None


def _context_path() -> Path:
    """Return the path of the context file, which need not exist."""
    return config_directory() / "context.toml"


def _read_context_file() -> dict[str, Any]:
    """Return the settings in the context file; an empty dictionary if there is no file."""
    path = _context_path()
    try:
        text = read_text(path)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except OSError as error:
        raise _unreadable(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise _unreadable(error.message) from None
    if sys.version_info >= (3, 11):
        import tomllib
    else:
        import tomli as tomllib

    try:
        context = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise _unreadable(f"{path}: not valid TOML: {error}") from None
    _check_format(context)
    for key in context:
        if key != "format" and (problem := _find_problem(context, key)):
            raise _unreadable(f"{locate_key(text, str(path), key)}: {problem}")
    return context


def _find_problem(context: dict[str, Any], key: str) -> str | None:
    """Return what is wrong with a setting of the context file; None if it is valid."""
    if key not in _CONTEXT_KEYS:
        return f"unknown key {shorten(key)}; use one of: {', '.join(_CONTEXT_KEYS)}"
    parts = context[key] if isinstance(context[key], list) else [context[key]]
    if not all(isinstance(part, str) for part in parts):
        return f'{key} must be text, such as api = "127.0.0.1:8008"'
    if key in ("project", "region"):
        try:
            _check_name(key, ",".join(parts))
        except InvalidArgumentError as error:
            return error.message
    return None


def _check_format(context: dict[str, Any]) -> None:
    """Refuse the file of a newer release. People write the file too, so `format` is optional."""
    found = context.get("format", DATA_FORMAT)
    if not isinstance(found, int):
        raise _unreadable(f"{_context_path()}: format must be a number")
    if problem := format_problem(found):
        raise _unreadable(f"{_context_path()} {problem}")


def _unreadable(message: str) -> ClientError:
    return ClientError(message, reason="CONTEXT_FILE_UNREADABLE")


def _text_of(context: dict[str, Any], key: str) -> str | None:
    """Return a setting of the context file; a list of texts is joined with commas."""
    value: str | list[str] | None = context.get(key)
    return ",".join(value) if isinstance(value, list) else value
