"""Decides which responses are cached, and for how long. The library hishel implements RFC 9111."""

import base64
import re
import time
import uuid
from collections.abc import Iterable
from email.utils import formatdate, mktime_tz, parsedate_tz
from typing import Any, Final
from urllib.parse import quote, quote_plus

import hishel
import msgspec
from blake3 import blake3
from msgspec.structs import replace

from prism_agent.network.proxy.headers import Headers
from prism_agent.network.proxy.store_link import Head, Lookup

_OPTIONS: Final[hishel.CacheOptions] = {"shared": True}
#: The store has found the response by its key, so hishel need not compare URLs.
_URL: Final = "/"
#: The maximum size of the headers of a response, which stay in memory.
_HEAD_BYTES_MAX: Final = 16 * 1024
#: The maximum length of an IP address in text form.
_ADDRESS_MAX: Final = 45
#: A response without any of these headers could never be reused.
_CACHE_HEADERS: Final = ("cache-control", "expires", "etag", "last-modified")
#: These statuses, like all from 500 on, are temporary or specific to one client. A recording must
#: not keep them.
_TRANSIENT_STATUSES: Final = frozenset({206, 304, 401, 403, 407, 408, 425, 429})
#: Shorter secrets are ignored, because they would cause false matches in large files.
_SECRET_BYTES_MIN: Final = 8
_ESCAPE: Final = re.compile("%..")
#: The exceptions that hishel raises for malformed dates and numbers.
_MALFORMED: Final = (ValueError, ArithmeticError, LookupError, OSError)


def key_of(host: str, port: int, lookup: Lookup) -> str:
    """Return the cache key: a digest of everything that the host receives.

    Recordings store these keys, so the algorithm must never change.
    """
    parts = (host, port, lookup.method, lookup.target, lookup.headers, lookup.body)
    return blake3(msgspec.msgpack.encode(parts)).hexdigest()


def for_cache(head: Head) -> Head | None:
    """Return a head as the cache stores it; None if a shared cache must not store it."""
    if not _is_small(head) or not any(map(head.get, _CACHE_HEADERS)) or head.status >= 500:
        return None
    if _is_event_stream(head):
        return None
    # A response with a cookie is for one client, unless its host says otherwise.
    if head.get("set-cookie") and "public" not in head.get("cache-control").lower():
        return None
    try:
        miss = hishel.CacheMiss(options=_OPTIONS, request=_request(None))
        state = miss.next(_response(_without_future_date(head)))
    except _MALFORMED:
        return None
    if not isinstance(state, hishel.StoreAndUse) or "*" in state.response.headers.get("vary", ""):
        return None
    stored = _with_headers(head, state.response.headers)
    # A response that is stale at once and has no validator is good for only one request. If it were
    # stored, other requests would get it while it arrives.
    return stored if conditions(stored) or is_fresh(stored, None) else None


def for_recording(head: Head) -> Head | None:
    """Return a head as a recording keeps it; None if the request should be tried again."""
    if head.status in _TRANSIENT_STATUSES or head.status >= 500 or not _is_small(head):
        return None
    if _is_event_stream(head):
        return None
    return _with_headers(head, _response(head).headers)


def is_plausible(head: Head) -> bool:
    """Return whether a head from another node is plausible."""
    return 200 <= head.status < 500 and len(head.address) <= _ADDRESS_MAX and _is_small(head)


def is_fresh(head: Head, age_s_max: int | None) -> bool:
    """Return whether a response in the cache may be used without a request to its host."""
    # Ignore Last-Modified, from which hishel would guess a lifetime of up to a week for each file
    # separately. A program could then get an index and packages that do not match.
    stated = replace(head, headers=[each for each in head.headers if each[0] != "last-modified"])
    return isinstance(_cache_state(stated, age_s_max), hishel.FromCache)


def conditions(head: Head) -> Headers:
    """Return the headers of a conditional request that revalidates a cached response."""
    validators = {b"if-none-match": "etag", b"if-modified-since": "last-modified"}
    values = ((name, head.get(source)) for name, source in validators.items())
    return [(name, value.encode("latin-1")) for name, value in values if value]


def apply_304(head: Head, confirmation: Head) -> Head | None:
    """Update a cached head with the headers of a 304.

    Return None if the 304 is about another response.
    """
    request = _request(None)
    state = hishel.NeedRevalidation(_OPTIONS, request, request, [_entry(head)])
    try:
        result = state.next(_response(confirmation))
    except _MALFORMED:
        return None
    if not isinstance(result, hishel.NeedToBeUpdated):
        return None
    return for_cache(_with_headers(head, result.updating_entries[0].response.headers))


def _cache_state(head: Head, age_s_max: int | None) -> Any:
    try:
        return hishel.IdleClient(_OPTIONS).next(_request(age_s_max), [_entry(head)])
    except _MALFORMED:
        return None


def _without_future_date(head: Head) -> Head:
    """Correct the times of a host whose clock is ahead. hishel counts the age from the date."""
    date = parsedate_tz(head.get("date"))
    if date is None or (ahead_s := mktime_tz(date) - int(time.time())) <= 0:
        return head
    headers = []
    for name, value in head.headers:
        moment = parsedate_tz(value) if name in ("date", "expires") else None
        text = formatdate(mktime_tz(moment) - ahead_s, usegmt=True) if moment else value
        headers.append((name, text))
    return replace(head, headers=headers)


def _is_event_stream(head: Head) -> bool:
    """Return whether a response has server-sent events: it is for one client, and may not end."""
    return head.get("content-type").lower().startswith("text/event-stream")


def _is_small(head: Head) -> bool:
    return sum(len(name) + len(value) + 64 for name, value in head.headers) <= _HEAD_BYTES_MAX


def _request(age_s_max: int | None) -> hishel.Request:
    """Return a request for hishel. All sent headers are in the key, so Vary has no effect."""
    control = {} if age_s_max is None else {"cache-control": f"max-age={age_s_max}"}
    return hishel.Request("GET", _URL, hishel.Headers(control))


def _response(head: Head) -> hishel.Response:
    headers: dict[str, list[str]] = {}
    for name, value in head.headers:
        headers.setdefault(name, []).append(value)
    return hishel.Response(head.status, hishel.Headers(headers))


def _entry(head: Head) -> hishel.Entry:
    return hishel.Entry(uuid.UUID(int=0), _request(None), _response(head))


def _with_headers(head: Head, headers: hishel.Headers) -> Head:
    """Return a head with other headers, of which cookies and the age are left out."""
    names = (name for name in headers if name not in ("set-cookie", "set-cookie2", "age"))
    return replace(
        head, headers=[(it, each) for it in names for each in headers.get_list(it) or ()]
    )


class SecretFinder:
    """Finds the secrets of a sandbox in data: in plain text, URL-encoded, or in Base64."""

    def __init__(self, values: Iterable[str]) -> None:
        self._texts: set[bytes] = set()
        for value in map(str.encode, map(str.strip, values)):
            if len(value) < _SECRET_BYTES_MIN:
                continue
            for text in (quote(value), quote(value, safe=""), quote_plus(value)):
                self._texts |= {text.encode(), _ESCAPE.sub(lambda it: it[0].lower(), text).encode()}
            self._texts.add(value)
            # For each Base64 alignment, keep only the characters that depend on the secret alone.
            for before, first in enumerate((0, 2, 3)):
                encoded = base64.b64encode(bytes(before) + value)
                self._texts.add(encoded[first : (before + len(value)) * 4 // 3])
        #: The last bytes of a stream, up to this many, may be the beginning of a secret.
        self.overlap_bytes = max(map(len, self._texts), default=1) - 1

    def __bool__(self) -> bool:
        return bool(self._texts)

    def is_in(self, *parts: bytes) -> bool:
        """Return whether any of the byte strings contains a secret."""
        return any(text in part for part in parts for text in self._texts)
