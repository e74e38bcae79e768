"""Decides which requests can share a response, and adapts it to each request (no I/O).

For a shared request, the host receives only the parts that are in the cache key. So no sandbox can
poison the response that another sandbox gets.

Passing on all headers and trusting `Vary` would not be safe, because hosts forget it. No lifetime
is guessed from `Last-Modified`: an index and its packages would expire at different times.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from prism_agent.network.proxy.headers import HOP_BY_HOP_HEADERS, Headers
from prism_agent.network.proxy.store_link import Head, Lookup
from prism_contract.numerals import parse_integer

#: Headers that the host gets, and that are a part of the key.
_KEY_HEADERS: Final = frozenset(
    {b"accept", b"cargo-protocol", b"git-protocol", b"content-type", b"content-encoding"}
)
#: Headers that the proxy handles itself, or that only describe the program. Any other header may
#: be a credential.
_DROPPED: Final = frozenset(
    b"""
    accept-charset accept-encoding accept-language cache-control connection content-length host
    if-modified-since if-none-match if-range keep-alive npm-auth-type npm-command npm-in-ci
    npm-scope npm-session pacote-integrity pacote-pkg-id pacote-req-type pacote-version pragma
    priority range referer sec-fetch-mode te transfer-encoding user-agent x-amzn-trace-id
    x-request-id x-expected-sha256 x-gemfile-source cache-store expires
    anaconda-telemetry-channels anaconda-telemetry-install anaconda-telemetry-packages
    anaconda-telemetry-search anaconda-telemetry-sys-info anaconda-telemetry-virtual-packages
    anaconda-tos-accept
    """.split()
)
#: The POST requests that only read: `git fetch`, and `npm audit`, which `npm install` calls.
_READ_ONLY_POST: Final = re.compile(rb"[^?]*(/git-upload-pack|/-/npm/v1/security/[a-z/]+)")
_GIT: Final = re.compile(rb"[^?]*(/git-upload-pack|/info/refs\?service=git-upload-pack)")
_RANGE: Final = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})")
_MAX_AGE: Final = re.compile(r"max-age=([0-9]{1,9})")
#: A lower `max-age` in a request is raised to this value. pip and apt request age 0 for each index,
#: and a thousand sandboxes must not cause a thousand requests to the host.
_AGE_S_MIN: Final = 30
#: Headers of a response that are not forwarded.
_UNSHARED: Final = HOP_BY_HOP_HEADERS | {b"alt-svc", b"transfer-encoding"}


class RequestConditions(NamedTuple):
    """The range and conditional headers of a request."""

    range: str
    if_range: str
    if_none_match: str
    if_modified_since: str


class FittedResponse(NamedTuple):
    """A shared response, adapted to one request.

    The program gets the body from `start` to `end`; an `end` of -1 means the end of the body.
    """

    status: int
    headers: Headers
    start: int
    end: int


def why_private(method: bytes, target: bytes, headers: Headers, *, records: bool) -> str | None:
    """Return why a request cannot share a response; None if it can.

    Args:
        method: The request's method.
        target: Its path and query.
        headers: Its headers, with names in lower case.
        records: Whether the sandbox has a recording, which also keeps some POST requests.
    """
    if unknown := sorted({name for name, _ in headers} - _KEY_HEADERS - _DROPPED):
        return f"its header {unknown[0].decode()[:40]} may be a credential"
    if method == b"POST" and records and _READ_ONLY_POST.fullmatch(target):
        return None
    if method not in (b"GET", b"HEAD"):
        return f"the method {method.decode()[:20]} may change something"
    values = dict(headers)
    has_body = b"transfer-encoding" in values or values.get(b"content-length", b"0") != b"0"
    return "it has a body" if has_body else None


def make_lookup(
    method: bytes, target: bytes, headers: Headers, body: bytes
) -> tuple[Lookup, RequestConditions]:
    """Return the store lookup and the conditions of a request that `why_private` has allowed."""
    # A repeated header is a list (RFC 9110, section 5.3). Clients of registries repeat Accept.
    joined: dict[bytes, bytes] = {}
    for name, value in headers:
        joined[name] = b", ".join(filter(None, (joined.get(name), value)))
    keyed = {b"accept": b"*/*"} | {name: joined[name] for name in joined.keys() & _KEY_HEADERS}
    values = {name.decode(): value.decode("latin-1") for name, value in joined.items()}
    conditions = RequestConditions(
        *(values.get(name.replace("_", "-"), "") for name in RequestConditions._fields)
    )
    control = f"{values.get('cache-control', '')} {values.get('pragma', '')}".lower()
    age = "0" if "no-cache" in control else (found := _MAX_AGE.search(control)) and found[1]
    age_s_max = max(parse_integer(age), _AGE_S_MIN) if age else None
    lookup = Lookup(method, target, sorted(keyed.items()), body, age_s_max, bool(conditions.range))
    return lookup, conditions


def headers_for_host(lookup: Lookup, host: str) -> Headers:
    """Return the headers with which the proxy downloads a shared response."""
    # Some servers speak the protocol of git only with programs of this name.
    agent = b"git/2 (prism)" if _GIT.fullmatch(lookup.target) else b"prism"
    length = [(b"content-length", b"%d" % len(lookup.body))] if lookup.method == b"POST" else []
    # Without compression, the agent can look for secrets in the response.
    own = [(b"user-agent", agent), (b"accept-encoding", b"identity")]
    return [(b"host", host.encode()), *lookup.headers, *own, *length]


def make_head(
    method: bytes, status: int, headers: Iterable[tuple[bytes, bytes]], address: str
) -> tuple[Head, bool]:
    """Return the head of a host's response, and whether a truncated body would be detected."""
    values = dict(headers := list(headers))
    is_chunked = b"transfer-encoding" in values
    length = values.get(b"content-length")
    size = -1 if is_chunked or length is None else parse_integer(length)
    if method == b"HEAD" or status in (204, 304):
        size = 0
    left_out = _UNSHARED if method == b"HEAD" else _UNSHARED | {b"content-length"}
    forwarded = [
        (name.decode(), value.decode("latin-1")) for name, value in headers if name not in left_out
    ]
    return Head(status, forwarded, size, address), is_chunked or size >= 0


def fit(head: Head, method: bytes, conditions: RequestConditions) -> FittedResponse:
    """Apply the range and conditional headers of a request to a shared response."""
    headers = [(name.encode(), value.encode("latin-1")) for name, value in head.headers]
    tag = head.get("etag")
    modified = head.get("last-modified")
    if head.status == 200 and method != b"POST":
        if conditions.if_none_match:
            is_unmodified = conditions.if_none_match == tag
        else:
            is_unmodified = bool(modified) and conditions.if_modified_since == modified
        if is_unmodified:
            return FittedResponse(304, headers, 0, 0)
    if method == b"HEAD" or head.status == 204:
        return FittedResponse(head.status, headers, 0, 0)
    if head.size < 0:
        return FittedResponse(head.status, headers, 0, -1)
    status = head.status
    start = 0
    end = head.size
    range_match = (
        _RANGE.fullmatch(conditions.range) if conditions.if_range in ("", tag, modified) else None
    )
    if range_match and any(range_match.groups()) and status == 200 and method == b"GET":
        first, last = range_match.groups()
        start = parse_integer(first) if first else max(0, end - parse_integer(last))
        end = min(end, parse_integer(last) + 1) if first and last else end
        status = 206
        part = f"{start}-{end - 1}"
        if start >= end:
            status = 416
            part = "*"
            start = 0
            end = 0
        headers.append((b"content-range", f"bytes {part}/{head.size}".encode()))
    return FittedResponse(
        status, [*headers, (b"content-length", b"%d" % (end - start))], start, end
    )
