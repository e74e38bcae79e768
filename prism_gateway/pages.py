"""Serves the files of the web console, which `make console` builds into `console/dist`."""

import gzip
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from prism_gateway.hosts import Headers
from prism_gateway.responses import RefusedError, Scope, Send, check_method

FOLDER: Final = Path(__file__).parent / "console" / "dist"
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".svg": "image/svg+xml",
}
#: The part of the page that holds the domain.
_DOMAIN: Final = b'content="localhost"'
#: Only the gateway's own scripts run, and the page talks to nobody else. The terminal creates style
#: elements, which cannot run code.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'"
)


@dataclass(frozen=True, slots=True)
class _File:
    content_type: str
    packed: bytes
    plain: bytes
    tag: str


class ConsolePages:
    """An ASGI application for the page `/` and its files.

    Args:
        domain: The gateway's domain. The page needs it for links to ports of sandboxes.
    """

    def __init__(self, domain: str) -> None:
        self._files = _read_files(domain)

    def serves(self, path: str) -> bool:
        """Return whether a path belongs to the console."""
        return path == "/" or path.startswith("/assets/")

    async def __call__(self, scope: Scope, receive: object, send: Send) -> None:
        """Serve a request.

        Raises:
            RefusedError: There is no such file, or the method cannot be used.
        """
        del receive
        file = self._files.get(scope["path"])
        if file is None:
            raise RefusedError(404, f"{scope['path']}: the console has no such file")
        check_method(scope, "GET", "HEAD")
        headers = Headers(scope["headers"])
        is_cached = file.tag in headers.joined("if-none-match")
        accepts_gzip = "gzip" in headers.joined("accept-encoding")
        body = b"" if is_cached else file.packed if accepts_gzip else file.plain
        fields = {
            "content-type": file.content_type,
            "content-security-policy": _POLICY,
            "x-content-type-options": "nosniff",
            "referrer-policy": "no-referrer",
            # The browser asks each time whether the file has changed, so an upgrade shows at once.
            "cache-control": "no-cache",
            "etag": file.tag,
            "vary": "accept-encoding",
        }
        if not is_cached:
            fields["content-length"] = str(len(body))
            if accepts_gzip:
                fields["content-encoding"] = "gzip"
        raw = [(name.encode(), value.encode()) for name, value in fields.items()]
        status = 304 if is_cached else 200
        await send({"type": "http.response.start", "status": status, "headers": raw})
        is_head = scope["method"] == "HEAD"
        await send({"type": "http.response.body", "body": b"" if is_head else body})


def _read_files(domain: str) -> Mapping[str, _File]:
    page = (FOLDER / "index.html").read_bytes()
    files = {"/": _pack(".html", page.replace(_DOMAIN, b'content="%b"' % domain.encode()))}
    for path in (FOLDER / "assets").iterdir():
        files[f"/assets/{path.name}"] = _pack(path.suffix, path.read_bytes())
    return files


def _pack(suffix: str, plain: bytes) -> _File:
    tag = f'"{hashlib.sha256(plain).hexdigest()[:20]}"'
    return _File(_TYPES[suffix], gzip.compress(plain, mtime=0), plain, tag)
