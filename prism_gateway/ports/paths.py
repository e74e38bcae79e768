"""Serves ports under paths of the gateway, for installations without a wildcard DNS entry.

The form is /ports/SANDBOX/PORT/…, and with a ticket /ports/SANDBOX/PORT/~TICKET/…. These pages have
the same origin as the web console, so they must not have its permissions. Browsers give them an
opaque origin (Content-Security-Policy: sandbox), and cookies pass in neither direction. The ticket
is in the path, so that relative links have it too.

The console's content security policy allows scripts from its own origin, which includes these
paths. So the gateway refuses requests with which its own pages load resources from here. Only
navigations work.
"""

import re
from dataclasses import dataclass
from typing import Final

from prism_gateway.hosts import Headers, SandboxPort, check_port
from prism_gateway.ports.headers import remove_pairs
from prism_gateway.responses import Message, RefusedError, Scope, Send, send_response

PREFIX: Final = "/ports/"
_PATH: Final = re.compile(rb"/ports/([a-z0-9][a-z0-9-]{0,99})/([0-9]{1,5})(?:/~([\w.-]{1,300}))?")
_POLICY: Final = b"sandbox allow-scripts allow-forms allow-popups allow-downloads"
#: Value of Sec-Fetch-Dest when a browser opens a page in a tab.
_PAGE: Final = "document"
#: Headers of a response that would affect the other pages of the gateway, in addition to the
#: headers that are removed for all ports.
_FOR_ALL_PAGES: Final = frozenset(
    {
        # Otherwise a page of a sandbox could make a request with `E2b-Sandbox-Id` here, whose
        # response may set cookies.
        b"access-control-allow-credentials",
        b"reporting-endpoints",
        b"secure-session-registration",
        b"service-worker-allowed",
        b"set-cookie",
    }
)
#: A page with an opaque origin may only read responses that allow it (CORS).
_ALLOW_READING: Final = (b"access-control-allow-origin", b"*")


@dataclass(frozen=True, slots=True)
class PortPath:
    """A path that leads to a port.

    Attributes:
        target: The port.
        ticket: The ticket in the path; empty if there is none.
        prefix: The part of the path that the program does not see, without a slash at its end.
    """

    target: SandboxPort
    ticket: str
    prefix: bytes

    def wrap(self, send: Send) -> Send:
        """Wrap `send` so that the response gets no permissions on the gateway's origin."""

        async def send_safely(message: Message) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": self._make_safe(message["headers"])}
            elif message["type"] == "websocket.accept":
                kept = remove_pairs(message.get("headers", ()), _FOR_ALL_PAGES)
                message = {**message, "headers": kept}
            await send(message)

        return send_safely

    def _add_prefix(self, location: bytes) -> bytes:
        is_path = location.startswith(b"/") and location[1:2] not in (b"/", b"\\")
        # A program that reads X-Forwarded-Prefix has added the prefix itself.
        has_prefix = location.startswith(self.prefix)
        return self.prefix + location if is_path and not has_prefix else location

    def _make_safe(self, headers: list[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        safe_headers = [
            (name, self._add_prefix(value) if name == b"location" else value)
            for name, value in remove_pairs(headers, _FOR_ALL_PAGES)
        ]
        if all(name != _ALLOW_READING[0] for name, _ in safe_headers):
            safe_headers.append(_ALLOW_READING)
        return [*safe_headers, (b"content-security-policy", _POLICY)]


def enter_path(scope: Scope) -> PortPath | None:
    """Find out which port a path leads to, and leave the rest of the path to the program.

    Returns:
        The path; None if it lacks the slash at the end, without which relative links would fail.

    Raises:
        RefusedError: The path leads nowhere, a browser wants to install a service worker, or a page
            of the gateway wants to load something.
    """
    path: bytes = scope["raw_path"]
    found = _PATH.match(path)
    rest = path[found.end() :] if found else b""
    if found is None or rest[:1] not in (b"", b"/"):
        raise RefusedError(404, "there is nothing here; ports are at /ports/SANDBOX_ID/PORT/")
    headers = Headers(scope["headers"])
    if headers.get("service-worker"):
        raise RefusedError(403, "service workers need a host name of their own")
    # For a browser, the pages at these paths are on another site than the gateway.
    if headers.get("sec-fetch-site") == "same-origin" and headers.get("sec-fetch-dest") != _PAGE:
        raise RefusedError(403, "pages of the gateway load nothing from sandboxes")
    if not rest:
        return None
    scope["raw_path"] = rest
    scope["path"] = rest.decode("latin-1")
    scope["headers"] = [
        *remove_pairs(scope["headers"], frozenset({b"cookie", b"x-forwarded-prefix"})),
        (b"x-forwarded-prefix", found[0]),
    ]
    target = SandboxPort(found[1].decode(), check_port(found[2].decode()))
    return PortPath(target, (found[3] or b"").decode(), found[0])


async def send_with_slash(scope: Scope, send: Send) -> None:
    """Send a browser to the same path with a slash at its end."""
    query = b"?" + scope["query_string"] if scope["query_string"] else b""
    await send_response(send, 308, headers=[(b"location", scope["raw_path"] + b"/" + query)])


async def answer_preflight(scope: Scope, send: Send) -> bool:
    """Answer a CORS preflight, so that a page with an opaque origin can call its program.

    Returns:
        Whether the request was a preflight, and has been answered.
    """
    headers = Headers(scope["headers"])
    if scope["type"] != "http" or scope["method"] != "OPTIONS":
        return False
    if headers.get("origin") != "null" or not headers.get("access-control-request-method"):
        return False
    answer = [
        _ALLOW_READING,
        (b"access-control-allow-methods", b"*"),
        # The Fetch standard excludes Authorization from the wildcard.
        (b"access-control-allow-headers", b"*, authorization"),
        (b"access-control-max-age", b"600"),
    ]
    await send_response(send, 204, headers=answer)
    return True
