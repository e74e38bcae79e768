"""The credentials of a request to a port: a token, a signed URL, or a cookie.

A browser that opens a signed URL gets a cookie for this port's own host name, so that the links of
the page work. Other sites, and the pages of other sandboxes, cannot use this cookie: the gateway
refuses their requests, except navigations to the page.

In a frame of another site, browsers drop that cookie. So a frame also gets a partitioned one, which
the browser keeps only for the site that embeds the frame. Other frames of that site also make the
browser send it, and so do all sites if the browser has no partitions. So the gateway accepts it
only from the port's own pages, also for navigations.
"""

import base64
import hashlib
import html
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_contract.errors import NotFoundError
from prism_daemon_base import tickets
from prism_daemon_base.tokens import is_token
from prism_gateway.cluster import Cluster, is_public_id, public_id
from prism_gateway.hosts import Headers, SandboxPort, came_by_https
from prism_gateway.responses import NO_STORE, RefusedError, Scope, Send, send_response

#: The header with a token or a ticket. It is not `Authorization`, which belongs to the program in
#: the sandbox.
TOKEN: Final = "prism-token"  # noqa: S105 - the name of a header
#: The part of the query that has a ticket.
_QUERY: Final = b"prism-ticket="
_COOKIE: Final = "prism-port"
_SECRET: Final = re.compile(r"[!-~]{0,300}")
#: Browsers accept a cookie with this prefix only from the host itself, not from other subdomains.
_SECURE_COOKIE: Final = f"__Host-{_COOKIE}"
_FRAME_COOKIE: Final = f"__Host-{_COOKIE}-frame"
#: Values of Sec-Fetch-Dest for an embedded page. Browsers send this header only where they accept
#: `Secure` cookies: with HTTPS, and to localhost.
_FRAMES: Final = ("iframe", "frame", "embed", "object")
#: Values of Sec-Fetch-Site for requests of the port's own pages, and of the user.
_OWN_SITES: Final = ("same-origin", "none")
_ENTRY_SCRIPT: Final = "location.replace(document.links[0].href + location.hash)"
#: Leads a frame from the signed URL to its page. A redirect would still count as a request of the
#: embedding site. The link is for frames that may run no scripts.
_ENTRY_PAGE: Final = (
    f'<!doctype html><a href="{{location}}">Open the page</a><script>{_ENTRY_SCRIPT}</script>'
)
_ENTRY_POLICY: Final = b"default-src 'none'; script-src 'sha256-%s'" % base64.b64encode(
    hashlib.sha256(_ENTRY_SCRIPT.encode()).digest()
)
#: Cookies of the gateway, which no program gets.
_OWN_COOKIES: Final = re.compile(r"(__Host-|__Secure-)?prism-")
#: Key of the ASGI scope for the header `Host` that the program gets instead of the client's.
NEW_HOST: Final = "prism.new_host"


@dataclass(frozen=True, slots=True)
class Access:
    """The access rules for a port.

    Attributes:
        is_open: Whether it needs no token of the cluster.
        new_host: The header `Host` for the program; empty means the request's header.
        refusal: The response if the request needs a token and shows none; None means the usual one.
    """

    is_open: bool
    new_host: str = ""
    refusal: RefusedError | None = None


@dataclass(frozen=True, slots=True)
class Credentials:
    """The credentials that a request presents.

    Attributes:
        secret: A token or a ticket; empty means nothing.
        wants_cookie: Whether a browser opens a signed URL, and needs a cookie for later requests.
        is_link: Whether the secret comes from a signed URL or its cookie, and not from a program.
    """

    secret: str
    wants_cookie: bool = False
    is_link: bool = False


async def replace_name(cluster: Cluster, scope: Scope, target: SandboxPort) -> SandboxPort:
    """Return the port that a request names, always with the id of its sandbox.

    Names are unique only in a project, and can be guessed. So they need a token, whose project has
    the sandbox. A cluster that needs no tokens accepts every text that looks like a token, also
    from a hostile web page. In such a cluster, only ids work.

    Raises:
        RefusedError: The request has a name, and no verified token, or the project of the token has
            no such sandbox.
        PrismError: The cluster refuses the token, or does not answer.
    """
    name = target.sandbox
    if is_public_id(name):
        return target
    token = Headers(scope["headers"]).get(TOKEN)
    await cluster.update_policy()
    if not is_token(token) or not cluster.needs_tokens:
        hint = "; names need a token in the header Prism-Token" if cluster.needs_tokens else ""
        raise RefusedError(
            401,
            f"{name} is not the id of a sandbox: open the URL that `prismctl sandbox url {name} "
            f"{target.port}` prints{hint}",
        )
    try:
        found = await sandboxes.get(SandboxRef(cluster.connect(token), name))
    except NotFoundError:
        found = pb.Sandbox()
    if found.name != name:  # the cluster also accepts the beginning of a name
        raise RefusedError(404, f"the project of the token has no sandbox {name}")
    return SandboxPort(public_id(found), target.port)


def find_credentials(scope: Scope, target: SandboxPort, ticket: str) -> Credentials:
    """Return the credentials of a request, and remove a ticket from its query.

    Args:
        scope: The request.
        target: The port that it is for.
        ticket: The ticket in the path; empty if there is none.

    Raises:
        RefusedError: The ticket is for another port, or another site makes the request with the
            cookie of a browser.
    """
    headers = Headers(scope["headers"])
    in_query = remove_tickets(scope)
    if secret := headers.get(TOKEN):
        credentials = Credentials(secret)
    elif ticket:
        credentials = Credentials(ticket, is_link=True)
    elif in_query:
        text = in_query[0].decode("latin-1")
        credentials = Credentials(text, wants_cookie=is_page(scope), is_link=True)
    elif secret := _find_cookie(scope, headers):
        _refuse_other_sites(scope, headers)
        credentials = Credentials(secret, is_link=True)
    else:
        return Credentials("")
    if not _SECRET.fullmatch(credentials.secret):
        raise bad_link(401, target)
    if credentials.secret.startswith(tickets.PREFIX):
        found = tickets.parse(credentials.secret)
        if found is None or (found.sandbox_id, found.port) != (target.sandbox, target.port):
            raise bad_link(403, target)
    return credentials


def remove_tickets(scope: Scope) -> list[bytes]:
    """Remove the tickets from the query of a request, and return them."""
    parts = [part for part in scope["query_string"].split(b"&") if part]
    found = [part.removeprefix(_QUERY) for part in parts if part.startswith(_QUERY)]
    if found:
        scope["query_string"] = b"&".join(part for part in parts if not part.startswith(_QUERY))
    return found


def bad_link(status: int, target: SandboxPort) -> RefusedError:
    """Return the error for a signed URL that does not open a port, or not any more."""
    return RefusedError(
        status,
        "this link is damaged, has expired, or is for another port: get a new one with `prismctl "
        f"sandbox url {target.sandbox} {target.port}`",
    )


async def send_cookie(scope: Scope, send: Send, credentials: Credentials) -> None:
    """Give a browser the cookie for a ticket, and send it to the same URL without the ticket."""
    ticket = tickets.parse(credentials.secret)
    left_s = ticket.left_s if ticket else 0
    # "//" and "/\" would be the beginning of another host.
    location = b"/" + scope["raw_path"].lstrip(b"/\\")
    if scope["query_string"]:
        location += b"?" + scope["query_string"]
    request = Headers(scope["headers"])

    def cookie(name: str, attributes: str) -> tuple[bytes, bytes]:
        text = f"{name}={credentials.secret}; Max-Age={left_s}; Path=/; HttpOnly; {attributes}"
        return b"set-cookie", text.encode("latin-1")

    headers = [NO_STORE, (b"referrer-policy", b"no-referrer")]
    if came_by_https(request):
        headers.append(cookie(_SECURE_COOKIE, "SameSite=Lax; Secure"))
    else:
        headers.append(cookie(_COOKIE, "SameSite=Lax"))
    if request.get("sec-fetch-dest") not in _FRAMES:
        await send_response(send, 303, headers=[*headers, (b"location", location)])
        return
    headers.append(cookie(_FRAME_COOKIE, "SameSite=None; Secure; Partitioned"))
    headers.append((b"content-security-policy", _ENTRY_POLICY))
    page = _ENTRY_PAGE.format(location=html.escape(location.decode("latin-1")))
    await send_response(send, 200, page.encode(), b"text/html; charset=utf-8", headers)


def without_own_cookies(value: bytes) -> bytes:
    """Return the header `Cookie` without the cookies of the gateway."""
    parts = (part.strip() for part in value.decode("latin-1").split(";"))
    return "; ".join(part for part in parts if not _OWN_COOKIES.match(part)).encode("latin-1")


def is_page(scope: Scope) -> bool:
    """Return whether a request is a browser navigation, not a call by a program or a script."""
    if scope["type"] != "http" or scope["method"] != "GET":
        return False
    headers = dict(scope["headers"])
    mode = headers.get(b"sec-fetch-mode")
    return mode == b"navigate" if mode else b"text/html" in headers.get(b"accept", b"")


def _find_cookie(scope: Scope, headers: Headers) -> str:
    """Return the ticket in the cookies. Those that only this host can set come first."""
    pairs = dict(
        part.strip().partition("=")[::2] for part in reversed(headers.get("cookie").split(";"))
    )
    for_frame = pairs.get(_FRAME_COOKIE) if _is_from_own_page(scope, headers) else None
    return pairs.get(_SECURE_COOKIE) or for_frame or pairs.get(_COOKIE) or ""


def _is_from_own_page(scope: Scope, headers: Headers) -> bool:
    """Return whether the browser says that no page of another origin has made a request."""
    if scope["type"] == "http" and (site := headers.get("sec-fetch-site")):
        return site in _OWN_SITES
    # Not all browsers send Sec-Fetch-Site for a WebSocket, but all send Origin.
    try:
        origin = urlsplit(headers.get("origin"))
    except ValueError:
        return False
    # Whoever controls the network can forge a page of this host without TLS.
    if came_by_https(headers) and origin.scheme != "https":
        return False
    return bool(origin.netloc) and origin.netloc.lower() == headers.get("host").lower()


def _refuse_other_sites(scope: Scope, headers: Headers) -> None:
    """Refuse cross-site requests with the cookie, except navigations to a page."""
    if _is_from_own_page(scope, headers):
        return
    if scope["type"] == "http":
        site = headers.get("sec-fetch-site")
        origin = headers.get("origin")
        is_link = scope["method"] in ("GET", "HEAD") and (
            headers.get("sec-fetch-mode") == "navigate" if site else not origin
        )
        if is_link or not (site or origin):
            return
    raise RefusedError(
        403,
        "a page of another host may not use this port with your browser's access; make the port "
        "public, or send a token",
    )
