"""The properties of an E2B sandbox that Prism has no fields for. They are stored in labels."""

import base64
import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from prism_client.ports import WAKE, public_ports, wakes
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import LABELS_MAX
from prism_contract.numerals import parse_integer
from prism_gateway.json_limits import parse_json

#: Sandboxes that were created by this API have this label.
CREATED_BY_E2B: Final = {"e2b/created": "true"}
#: Metadata that are valid labels are stored as plain labels, so `prismctl ls --label` can select by
#: `metadata.e2b/KEY=VALUE`.
_METADATA: Final = "metadata.e2b/"
#: All other metadata are encoded, and split over several labels with this prefix.
_ENCODED: Final = "encoded.e2b/"
_HOST: Final = "host.e2b/"
_VALID_HOST: Final = re.compile(
    r"(?=.{1,253}$)([A-Za-z0-9.-]|\$\{PORT\})+(:([0-9]{1,5}|\$\{PORT\}))?"
)
#: Characters of base64 in one label. Longer data is split over several labels.
_PART_LENGTH: Final = 60
_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,61}[A-Za-z0-9])?")
_USER: Final = "e2b/user"
#: A user name that is not a valid label, encoded like the metadata.
_ENCODED_USER: Final = "user.e2b/"
#: The name of the template, and its working directory, encoded like the metadata.
_TEMPLATE: Final = "template.e2b/"
_DIRECTORY: Final = "directory.e2b/"
_OPEN: Final = "e2b/open"
_OPEN_INTERPRETER: Final = "e2b/open-interpreter"
_PRIVATE: Final = "e2b/private"
#: Sandboxes that are paused at their timeout, and not deleted, have this label.
PAUSED_AT_TIMEOUT: Final = {"e2b/on-timeout": "pause"}
#: Their timeout in seconds, which begins whenever they begin to run.
_TIMEOUT: Final = "e2b/timeout"
#: When the timeout ends if a client has changed it, in seconds since 1970.
_END: Final = "e2b/end"
#: For how many seconds a paused sandbox is kept, if a client has chosen it.
_RETENTION: Final = "e2b/retention"
#: A pause has replaced the timeout that deletes the sandbox, and no client has set a new one yet.
_AWAITS_TIMEOUT: Final = "e2b/awaits-timeout"
_DROPS_MEMORY: Final = "e2b/drops-memory"
_SECONDS: Final = re.compile(r"[0-9]{1,11}")
_RECORD_LABEL: Final = re.compile(r"([a-z]+\.)?e2b/")


@dataclass(frozen=True, slots=True)
class Record:
    """The properties of a sandbox for E2B.

    Attributes:
        metadata: Key-value pairs that the client has chosen.
        template: Name of the template; empty means the default of the image.
        user: User of commands and files if a request names none; empty means the default of the
            image.
        directory: Where commands begin if a request names no directory; empty: at the user's home.
        is_open: Whether commands and files need no access token.
        has_open_interpreter: Whether the code interpreter needs no access token.
        is_private: Whether the ports need an access token.
        is_e2b: Whether the sandbox was created by this API.
        public_ports: Ports that everybody may reach.
        pause_s: Time in seconds after which a running sandbox is paused; 0 means that it is deleted
            then.
        end_s: When to pause it instead, in seconds since 1970. Applies only until the next pause.
        retention_s: Time in seconds after which a paused sandbox is deleted; 0 means never.
        awaits_timeout: Whether it has got no timeout since a pause has removed the last one.
        keeps_memory: Whether its programs continue after the pause.
        wakes: Whether requests wake the sandbox.
        host: The header `Host` that programs get, with ${PORT}; empty means the request's header.
    """

    metadata: Mapping[str, str] = field(default_factory=dict)
    template: str = ""
    user: str = ""
    directory: str = ""
    is_open: bool = False
    has_open_interpreter: bool = False
    is_private: bool = False
    is_e2b: bool = True
    public_ports: frozenset[int] = frozenset()
    pause_s: int = 0
    end_s: int = 0
    retention_s: int = 0
    awaits_timeout: bool = False
    keeps_memory: bool = True
    wakes: bool = False
    host: str = ""

    def to_labels(self) -> dict[str, str]:
        """Return the labels.

        Raises:
            InvalidArgumentError: The metadata are too large, or the host is invalid.
        """
        labels = {**CREATED_BY_E2B, **metadata_labels(self.metadata)}
        labels |= _encode(_TEMPLATE, self.template.encode())
        labels |= _encode(_DIRECTORY, self.directory.encode())
        if _NAME.fullmatch(self.user):
            labels[_USER] = self.user
        else:
            labels |= _encode(_ENCODED_USER, self.user.encode())
        if self.is_open:
            labels[_OPEN] = "true"
        if self.has_open_interpreter:
            labels[_OPEN_INTERPRETER] = "true"
        if self.is_private:
            labels[_PRIVATE] = "true"
        if self.pause_s:
            labels |= {**PAUSED_AT_TIMEOUT, _TIMEOUT: str(self.pause_s)}
        if self.retention_s:
            labels |= retention_label(self.retention_s)
        if not self.keeps_memory:
            labels[_DROPS_MEMORY] = "true"
        if self.wakes:
            labels |= WAKE
        others = {key: value for key, value in self.metadata.items() if not _is_plain(key, value)}
        if others:
            text = json.dumps(others, ensure_ascii=False, separators=(",", ":")).encode()
            labels |= _encode(_ENCODED, text)
        if self.host:
            if not _VALID_HOST.fullmatch(self.host):
                raise InvalidArgumentError(
                    "network.maskRequestHost: use a host name, such as example.org:${PORT}",
                    field="network.maskRequestHost",
                )
            labels |= _encode(_HOST, self.host.encode())
        if len(labels) > LABELS_MAX - 4:
            raise InvalidArgumentError(
                "metadata: too large; use up to 50 pairs. Pairs that are not valid labels count "
                "once for each 45 bytes",
                field="metadata",
            )
        return labels


def read_record(labels: Mapping[str, str]) -> Record:
    """Return the properties that the labels of a sandbox contain."""
    metadata = {
        key.removeprefix(_METADATA): value
        for key, value in labels.items()
        if key.startswith(_METADATA)
    }
    # Anybody can set labels with this prefix, so their content may be invalid.
    with suppress(ValueError, InvalidArgumentError):
        if isinstance(found := parse_json(_decode(_ENCODED, labels) or b"{}"), dict):
            metadata.update({_to_text(key): _to_text(value) for key, value in found.items()})
    pauses_at_timeout = PAUSED_AT_TIMEOUT.items() <= labels.items()
    return Record(
        metadata,
        _read_text(_TEMPLATE, labels),
        labels.get(_USER) or _read_text(_ENCODED_USER, labels),
        _read_text(_DIRECTORY, labels),
        is_open=_OPEN in labels,
        has_open_interpreter=_OPEN_INTERPRETER in labels,
        is_private=_PRIVATE in labels,
        is_e2b=CREATED_BY_E2B.items() <= labels.items(),
        public_ports=public_ports(labels),
        pause_s=_to_seconds(labels.get(_TIMEOUT)) if pauses_at_timeout else 0,
        end_s=_to_seconds(labels.get(_END)),
        retention_s=_to_seconds(labels.get(_RETENTION)),
        awaits_timeout=_AWAITS_TIMEOUT in labels,
        keeps_memory=_DROPS_MEMORY not in labels,
        wakes=wakes(labels),
        host=_read_host(labels),
    )


def _encode(prefix: str, data: bytes) -> dict[str, str]:
    """Encode data as several labels, because the length of one label is limited."""
    encoded = base64.urlsafe_b64encode(data).decode().rstrip("=")
    parts = (
        encoded[begin : begin + _PART_LENGTH] for begin in range(0, len(encoded), _PART_LENGTH)
    )
    # A label's value begins and ends with a letter or digit; base64 may have "-" there.
    return {f"{prefix}{number}": f"x{part}x" for number, part in enumerate(parts)}


def _decode(prefix: str, labels: Mapping[str, str]) -> bytes:
    """Return the data in labels; empty if there are none.

    Raises:
        ValueError: They are not valid.
    """
    parts: list[str] = []
    while (part := labels.get(f"{prefix}{len(parts)}")) is not None:
        parts.append(part[1:-1])
    encoded = "".join(parts)
    return base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))


def _read_text(prefix: str, labels: Mapping[str, str]) -> str:
    with suppress(ValueError):
        return _decode(prefix, labels).decode()
    return ""


def _read_host(labels: Mapping[str, str]) -> str:
    host = _read_text(_HOST, labels)
    return host if _VALID_HOST.fullmatch(host) else ""


def _to_text(value: object) -> str:
    """Return a string that is valid UTF-8: JSON can contain lone surrogates."""
    return str(value).encode(errors="replace").decode()


def _to_seconds(text: str | None) -> int:
    return parse_integer(text) if text and _SECONDS.fullmatch(text) else 0


def end_label(end_s: float) -> dict[str, str]:
    """Return the label for the time at which a sandbox is paused, in seconds since 1970."""
    return {_END: str(math.ceil(end_s))}


def timeout_labels(timeout_s: int) -> dict[str, str]:
    """Return the labels that give a fork its own time until it is paused."""
    return {_TIMEOUT: str(timeout_s), **end_label(0)}


def retention_label(retention_s: int) -> dict[str, str]:
    """Return the label for the time after which a paused sandbox is deleted; 0 removes it."""
    return {_RETENTION: str(retention_s or "")}


def awaits_timeout_label(awaits: bool) -> dict[str, str]:
    """Return the label that says whether `connect` must still give a sandbox its timeout."""
    return {_AWAITS_TIMEOUT: "true" if awaits else ""}


def without_record(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that this module has not made."""
    return {
        key: value
        for key, value in labels.items()
        if not _RECORD_LABEL.match(key) and key not in WAKE
    }


def metadata_labels(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return the labels for those metadata that are valid labels. The cluster can search them."""
    return {f"{_METADATA}{key}": value for key, value in metadata.items() if _is_plain(key, value)}


def _is_plain(key: str, value: str) -> bool:
    return bool(_NAME.fullmatch(key) and _NAME.fullmatch(value))
