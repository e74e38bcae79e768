"""Generates names and ids, and validates names, ids, labels and environment variables."""

import os
import re
from collections.abc import Mapping
from typing import Final

from prism_contract import limits
from prism_contract.errors import InvalidArgumentError

_NAME: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")
_LABEL_NAME: Final = re.compile(r"[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?")
_LABEL_PREFIX: Final = re.compile(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?")
#: Names of users and groups as `useradd` accepts them, or numbers.
_USER: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}(:[A-Za-z0-9_][A-Za-z0-9_.-]{0,63})?")
#: The name of the default project for users. In the state its name is empty.
DEFAULT_PROJECT: Final = "default"
#: In a node selector, this key selects one node by its name or id.
NODE_LABEL: Final = "prism/node"
#: Node label: nodes with the same value run on one machine.
MACHINE_LABEL: Final = "prism/machine"
#: Node label: the value of --zone.
ZONE_LABEL: Final = "prism/zone"
#: Secret files are in an in-memory file system, which is mounted here.
SECRETS_DIRECTORY: Final = "/run/secrets"
_SECRET_PATH: Final = re.compile(rf"{SECRETS_DIRECTORY}/(?!\.\.?$)[A-Za-z0-9._-]{{1,128}}")
#: Matches caches, Git's data, and the files that agents keep for themselves, also under Harbor.
#: Python and DuckDB use this expression, and the console has a copy.
GENERATED_PATHS: Final = (
    r"/(__pycache__|node_modules|codex-home|\.(git|npm|cache|[a-z]+_cache|codex|claude))(/|$)"
    r"|\.pyc$|^/(logs/agent|installed-agent)/"
)
#: A secret with a longer name is refused.
_SECRET_NAME_LENGTH_MAX: Final = 64

_ADJECTIVES: Final = (
    "amber", "bold", "brave", "bright", "calm", "clever", "cosmic", "crimson", "daring", "eager",
    "gentle", "golden", "happy", "jolly", "keen", "lively", "lucid", "mellow", "nimble", "noble",
    "polar", "proud", "quick", "quiet", "rapid", "silent", "silver", "solar", "steady", "swift",
    "vivid", "wise",
)  # fmt: skip
_NOUNS: Final = (
    "badger", "beacon", "bison", "cedar", "comet", "condor", "coral", "crane", "dragon", "eagle",
    "falcon", "fern", "fox", "glacier", "harbor", "heron", "ibis", "lynx", "maple", "meteor",
    "orca", "otter", "panda", "phoenix", "prairie", "raven", "river", "sparrow", "summit", "tiger",
    "walrus", "willow",
)  # fmt: skip


def generate_name(digits: int = 8) -> str:
    """Return a random readable name: cosmic-dragon-3f2a91c7, or cosmic-dragon with 0 digits."""
    random = os.urandom(12)
    pair = f"{_ADJECTIVES[random[-2] % len(_ADJECTIVES)]}-{_NOUNS[random[-1] % len(_NOUNS)]}"
    return f"{pair}-{random.hex()[:digits]}" if digits else pair


def generate_id(prefix: str) -> str:
    """Return a random id of 80 bits: the prefix, a dash, and 20 hexadecimal digits."""
    return f"{prefix}-{os.urandom(10).hex()}"


def is_id(value: str, prefix: str) -> bool:
    """Return whether a text has the form that `generate_id` creates."""
    return re.fullmatch(rf"{prefix}-[0-9a-f]{{20}}", value) is not None


def validate_id(value: str, prefix: str, field: str) -> None:
    """Check that an id has the form that `generate_id` creates.

    An id in another form could be equal to the name of another object.

    Raises:
        InvalidArgumentError: The id has another form.
    """
    if not is_id(value, prefix):
        raise InvalidArgumentError(
            f"{field}: {shorten(value)} is not an id: use {prefix}- and 20 hexadecimal digits",
            field=field,
        )


def shorten(value: str, length_max: int = 80) -> str:
    """Return a value for an error message: quoted, and truncated if it is too long."""
    if len(value) > length_max:
        return f"{value[:length_max]!r}… ({len(value)} characters)"
    return repr(value)


def validate_name(value: str, field: str) -> str:
    """Return a name if it is an RFC 1123 label; otherwise raise InvalidArgumentError."""
    if len(value) > limits.NAME_LENGTH_MAX or not _NAME.fullmatch(value):
        raise InvalidArgumentError(
            f"{field}: {shorten(value)} is not a valid name: use 1 to {limits.NAME_LENGTH_MAX} "
            "characters of a-z, 0-9 and '-'; the first and last must be a letter or digit",
            field=field,
        )
    return value


#: Image that every node has. It consists of the system directories of the node.
HOST_IMAGE: Final = "host"


def validate_device_kind(value: str, field: str) -> str:
    """Return a device kind in CDI's form VENDOR/KIND; raise InvalidArgumentError otherwise."""
    vendor, _, name = value.partition("/")
    if not _LABEL_PREFIX.fullmatch(vendor) or not _LABEL_NAME.fullmatch(name):
        raise InvalidArgumentError(
            f"{field}: {shorten(value)} is not a kind of device: write VENDOR/KIND, such as "
            "nvidia.com/gpu; `prismctl node info` lists the devices of a node",
            field=field,
        )
    return value


def validate_user(value: str, field: str) -> str:
    """Return a user, such as postgres or 1000:1000; raise InvalidArgumentError if it is invalid."""
    if value and not _USER.fullmatch(value):
        raise InvalidArgumentError(
            f"{field}: {shorten(value)} is not a valid user: use NAME, UID, NAME:GROUP or UID:GID",
            field=field,
        )
    return value


def validate_request_id(value: str, field: str = "request_id") -> str:
    """Return a request id; raise InvalidArgumentError if it is invalid.

    A valid id has 1 to 128 printable ASCII characters, and no spaces.
    """
    # Every request is checked here. A regular expression would take three times as long.
    is_printable = value.isascii() and value.isprintable() and " " not in value
    if not 0 < len(value) <= limits.REQUEST_ID_LENGTH_MAX or not is_printable:
        raise InvalidArgumentError(
            f"{field}: {shorten(value)} is not a valid request id: use 1 to "
            f"{limits.REQUEST_ID_LENGTH_MAX} printable ASCII characters without spaces, for "
            "example a UUIDv4",
            field=field,
        )
    return value


def validate_labels(labels: Mapping[str, str], field: str) -> dict[str, str]:
    """Return labels; raise InvalidArgumentError if one is invalid.

    Up to 64 labels are allowed. Keys and values have the same syntax as in Kubernetes.
    """
    if len(labels) > limits.LABELS_MAX:
        raise InvalidArgumentError(
            f"{field}: {len(labels)} labels; use at most {limits.LABELS_MAX}", field=field
        )
    for key, value in labels.items():
        prefix, slash, name = key.rpartition("/")
        if not _LABEL_NAME.fullmatch(name) or (slash and not _LABEL_PREFIX.fullmatch(prefix)):
            raise InvalidArgumentError(
                f"{field}: {shorten(key)} is not a valid label key: use [PREFIX/]NAME, with 1 to "
                "63 characters of A-Z, a-z, 0-9, '-', '_' and '.' in NAME; the first and last must "
                "be a letter or digit, and PREFIX must be a DNS name in lower case",
                field=field,
            )
        if value and not _LABEL_NAME.fullmatch(value):
            raise InvalidArgumentError(
                f"{field}[{key}]: {shorten(value)} is not a valid label value: use up to 63 "
                "characters of A-Z, a-z, 0-9, '-', '_' and '.'; the first and last must be a "
                "letter or digit",
                field=field,
            )
    return dict(labels)


def validate_secret_name(name: str, field: str) -> str:
    """Return the name of a secret; raise InvalidArgumentError if it is invalid.

    The name must also be valid as the name of an environment variable.
    """
    if not is_shell_name(name) or len(name) > _SECRET_NAME_LENGTH_MAX:
        raise InvalidArgumentError(
            f"{field}: {shorten(name)} is not the name of a secret: use 1 to "
            f"{_SECRET_NAME_LENGTH_MAX} letters, digits and '_', and no digit at the start, such "
            "as API_KEY",
            field=field,
        )
    return name


def validate_secret_path(path: str, field: str) -> str:
    """Return the path of a secret's file; raise InvalidArgumentError if it is invalid."""
    if not _SECRET_PATH.fullmatch(path):
        raise InvalidArgumentError(
            f"{field}: {shorten(path)} is not a path for a secret: use {SECRETS_DIRECTORY}/NAME, "
            "with letters, digits, '.', '_' and '-' in NAME",
            field=field,
        )
    return path


def is_shell_name(name: str) -> bool:
    """Return whether a shell can use a variable. Some shells, such as dash, drop the others."""
    return name.isascii() and name.isidentifier()


def validate_env(
    env: Mapping[str, str], field: str, bytes_max: int = limits.ENV_BYTES_MAX
) -> dict[str, str]:
    """Return environment variables; raise InvalidArgumentError if one is invalid.

    A name can have all printable characters except `=`. A value must not contain NUL.
    """
    if len(env) > limits.ENV_ENTRIES_MAX:
        raise InvalidArgumentError(
            f"{field}: {len(env)} variables; use at most {limits.ENV_ENTRIES_MAX}", field=field
        )
    checked = dict(env)
    total = 0
    for key, value in checked.items():
        if not key or "=" in key or not key.isprintable():
            raise InvalidArgumentError(
                f"{field}: {shorten(key)} is not a valid variable name: use one or more printable "
                "characters other than '='",
                field=field,
            )
        if "\0" in value:
            raise InvalidArgumentError(
                f"{field}[{shorten(key)}]: the value must not contain a NUL character", field=field
            )
        size = len(f"{key}={value}".encode())
        if size > limits.ARGUMENT_BYTES_MAX:
            raise InvalidArgumentError(
                f"{field}[{shorten(key)}]: {size} bytes with its name; Linux takes at most "
                f"{limits.ARGUMENT_BYTES_MAX}: use a file",
                field=field,
            )
        total += size + 1
    if total > bytes_max:
        raise InvalidArgumentError(
            f"{field}: {total} bytes in total; use at most {bytes_max}", field=field
        )
    return checked


#: If a sandbox with this label is paused to disk, only an explicit resume wakes it.
NO_WAKE: Final = ("prism/wake", "false")
