"""Checks the requests of programs in sandboxes, and adds secrets to their headers (no I/O).

Programs see only a placeholder. The real value goes to the hosts for which the secret was created,
and only in headers that servers treat as credentials. Other headers can appear in logs and web
pages.
"""

import base64
import binascii
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

Headers: TypeAlias = list[tuple[bytes, bytes]]

#: Headers in which the placeholder is replaced.
_CREDENTIALS: Final = frozenset(
    {
        b"api-key",
        b"authorization",
        b"private-token",
        b"x-api-key",
        b"x-auth-token",
        b"x-goog-api-key",
    }
)
#: Hop-by-hop headers. The proxy has two connections, and speaks HTTP/1.1 on both.
HOP_BY_HOP_HEADERS: Final = frozenset(
    {
        b"connection",
        b"http2-settings",
        b"keep-alive",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"upgrade",
    }
)
#: Also removed from requests: the proxy must be able to read the response, so that it can hide
#: secrets.
_COMPRESSION: Final = frozenset({b"accept-encoding", b"sec-websocket-extensions"})
#: Also removed from responses: it names servers that do not get the secret.
_ALTERNATIVES: Final = frozenset({b"alt-svc"})
_BASIC: Final = b"basic "
#: The maximum size of a header after secrets are inserted. Common servers have lower limits.
_VALUE_BYTES_MAX: Final = 64 * 1024
#: The status for a request that is not in the recording. Programs retry after a 5xx, and some would
#: take a 404 for the host's real response.
NOT_RECORDED: Final = 424
#: The default for requests in plain text (RFC 9110, section 4.2.1).
HTTP_PORT: Final = 80
#: The default for requests over TLS (RFC 9110, section 4.2.2).
HTTPS_PORT: Final = 443


class RefusedError(Exception):
    """The proxy answers a request itself, with this HTTP status and text."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status = status
        self.text = text


@dataclass(frozen=True, slots=True)
class HeaderSecret:
    """A secret for the headers of requests.

    Attributes:
        placeholder: The text that programs see instead of the value.
        header: Header to set, such as "Authorization: Bearer {}"; if empty, replace the
            placeholder.
    """

    placeholder: str
    value: str = field(repr=False)
    header: str = ""


def check_request(
    method: bytes, target: bytes, headers: Headers, host: str, port: int = HTTPS_PORT
) -> None:
    """Refuse a request that does not clearly belong to a host.

    Args:
        method: The request's method.
        target: Its target, as in the first line.
        headers: The request's headers.
        host: The host for which the program has opened the connection.
        port: The host's port.

    Raises:
        RefusedError: The request could reach another host, or make the host echo its headers.
    """
    if method in (b"CONNECT", b"TRACE"):
        raise RefusedError(405, f"the method {method.decode()} is not allowed through the proxy")
    if not target.startswith(b"/") and target != b"*":
        raise RefusedError(400, "the target of the request must be a path")
    names = [name.lower() for name, _ in headers]
    hosts = [value.lower() for name, value in headers if name.lower() == b"host"]
    if hosts not in ([host.encode()], [f"{host}:{port}".encode()]):
        raise RefusedError(421, f"this connection is for {host}, but the header Host differs")
    if b"transfer-encoding" in names and b"content-length" in names:
        raise RefusedError(400, "the request has two lengths")


def request_headers(
    headers: Headers, secrets: Sequence[HeaderSecret]
) -> tuple[Headers, list[bytes]]:
    """Return the headers to send to the host, and the texts to redact from its response.

    Raises:
        RefusedError: The headers need too much memory or time with the secrets in them.
    """
    is_websocket = any(
        name.lower() == b"upgrade" and value.lower() == b"websocket" for name, value in headers
    )
    added = [each for each in secrets if each.header]
    replaced = {
        each.placeholder.encode(): each.value.encode() for each in secrets if not each.header
    }
    removed = (
        HOP_BY_HOP_HEADERS
        | (_COMPRESSION if secrets else frozenset())
        | {each.header.partition(":")[0].lower().encode() for each in added}
    )
    hidden = [each.value.encode() for each in secrets]
    sent: Headers = []
    credentials = set()
    for name, value in headers:
        if name.lower() in removed:
            continue
        # Servers with CGI or WSGI read X_Api_Key as X-Api-Key.
        if added and b"_" in name and name.lower().replace(b"_", b"-") in _CREDENTIALS | removed:
            continue
        if name.lower() in _CREDENTIALS:
            if name.lower() in credentials:
                raise RefusedError(400, f"the request has the header {name.decode()} twice")
            credentials.add(name.lower())
            changed, encoded = _replace(value, replaced)
            hidden += encoded
            # Drop the program's own key, with which it could upload files to an attacker's account.
            if changed != value or not added:
                sent.append((name, changed))
        else:
            sent.append((name, value))
    for each in added:
        title, _, text = each.header.partition(": ")
        sent.append((title.encode(), text.replace("{}", each.value).encode()))
    if secrets:
        sent.append((b"Accept-Encoding", b"identity"))
    if is_websocket:
        sent += [(b"Connection", b"Upgrade"), (b"Upgrade", b"websocket")]
    return sent, hidden


def _replace(value: bytes, replaced: dict[bytes, bytes]) -> tuple[bytes, list[bytes]]:
    """Replace placeholders in the value of a header, also within the encoding of "Basic".

    Returns:
        The new value, and the encoded texts in it that contain a secret.

    Raises:
        RefusedError: The new value is too long.
    """
    if value[: len(_BASIC)].lower() == _BASIC:
        try:
            pair = base64.b64decode(value[len(_BASIC) :].strip(), validate=True)
        except binascii.Error:
            return value, []
        changed = _replace_all(pair, replaced)
        if changed == pair:
            return value, []
        encoded = base64.b64encode(changed)
        return b"Basic " + encoded, [encoded]
    return _replace_all(value, replaced), []


def _replace_all(text: bytes, replaced: dict[bytes, bytes]) -> bytes:
    # Replace the longest placeholder first, because one can be a prefix of another.
    for old in sorted(replaced, key=len, reverse=True):
        if len(text) + text.count(old) * len(replaced[old]) > _VALUE_BYTES_MAX:
            raise RefusedError(431, "a header is too long with the secrets in it")
        text = text.replace(old, replaced[old])
    return text


def answer_headers(headers: Iterable[tuple[bytes, bytes]], *, has_secrets: bool = True) -> Headers:
    """Return the headers of a response for the program.

    Raises:
        RefusedError: The response is compressed, so the proxy could not hide secrets in it.
    """
    forwarded = [
        (name, value)
        for name, value in headers
        if name.lower() not in HOP_BY_HOP_HEADERS | _ALTERNATIVES
    ]
    for name, value in forwarded if has_secrets else ():
        if name.lower() == b"content-encoding" and value.lower() not in (b"", b"identity"):
            raise RefusedError(
                502, "the host has compressed its answer, although the request does not allow it"
            )
    return forwarded


def closes(headers: Collection[tuple[bytes, bytes]], version: bytes) -> bool:
    """Return whether a host closes its connection after a response."""
    return version < b"1.1" or any(
        name.lower() == b"connection" and b"close" in value.lower() for name, value in headers
    )
