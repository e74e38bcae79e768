"""Authenticates requests, and refuses cross-site requests from browsers (CSRF).

The cluster decides what each token may do. The gateway only forwards the token.
"""

import ipaddress
from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote_to_bytes

from prism_client.aio.connection import Connection
from prism_contract.errors import InvalidArgumentError, UnauthenticatedError
from prism_contract.names import shorten, validate_name
from prism_contract.regions import validate_patterns
from prism_daemon_base import tokens
from prism_gateway.cluster import Cluster
from prism_gateway.hosts import Headers, came_by_https, host_name
from prism_gateway.responses import RefusedError, Scope

#: The cookie with the token of a browser session.
COOKIE: Final = "prism-session"
#: Comes before the names of cookies over HTTPS. Browsers accept a cookie with this prefix only from
#: the host itself, so no page in a sandbox, whose host is on the same domain, can replace it.
_HOST_PREFIX: Final = "__Host-"
#: Headers and parameters that choose where a call is served.
_PROJECT: Final = "prism-project"
_REGION: Final = "prism-region"
#: A query with more parameters is refused before it is parsed.
_PARAMETERS_MAX: Final = 1000
#: Values of Sec-Fetch-Site: the gateway's own page, and a URL that a person has entered.
_OWN_SITES: Final = frozenset({"same-origin", "none"})


class Access:
    """Chooses the connection for each request.

    Args:
        cluster: Access to the cluster.
        domain: The gateway's domain.
    """

    def __init__(self, cluster: Cluster, domain: str) -> None:
        self._cluster = cluster
        self._domain = domain

    async def connect(self, scope: Scope) -> Connection:
        """Return the connection for the calls of a request: with its token, project and region.

        Raises:
            UnauthenticatedError: The cluster needs a token, and the request has none.
            RefusedError: Another web page has made the request.
            InvalidArgumentError: A header, or the name of the project or the region, is malformed.
        """
        await self._cluster.update_policy()
        headers = Headers(scope["headers"])
        token = tokens.from_metadata(headers.get(tokens.AUTHORIZATION))
        # A cluster without authentication accepts every token, so there a token proves nothing.
        if not token or not self._cluster.needs_tokens:
            self.check_page(headers)
            token = token or find_cookie(headers)
        if not token and self._cluster.needs_tokens:
            raise UnauthenticatedError(
                "this cluster needs a token: send the header `Authorization: Bearer TOKEN`; "
                "`prismctl token create` makes one"
            )
        project, region = (
            _find_name(each, headers, scope["query_string"]) for each in (_PROJECT, _REGION)
        )
        return self._cluster.connect(token, project, region)

    def check_page(self, headers: Headers) -> None:
        """Check that a request does not come from another web page.

        A browser sends the cookie, or has access to the gateway's network, also when another page
        makes the request. Programs other than browsers send none of these headers.

        Raises:
            RefusedError: The request comes from another web page.
        """
        site = headers.get("sec-fetch-site")
        origin = headers.get("origin").lower()
        is_own = site in _OWN_SITES or origin.partition("://")[2] == headers.get("host").lower()
        if (site or origin) and not is_own:
            raise RefusedError(
                403, "another web page has made this request; only pages of the gateway may do this"
            )
        if not self._cluster.needs_tokens:
            check_host(headers, self._domain)


def check_host(headers: Headers, domain: str) -> None:
    """Check that the host of a request is not a name that an attacker could have made.

    Such a name can lead to the gateway (DNS rebinding). A browser then treats the attacker's page
    as one of the gateway. This matters if the cluster needs no tokens.

    Raises:
        RefusedError: The host could be a name of an attacker.
    """
    host = host_name(headers)
    if "." not in host or host == domain or host.endswith(f".{domain}") or _is_address(host):
        return
    raise RefusedError(
        403,
        f"Host: {shorten(host)} is not known, and the cluster needs no tokens; use the IP address, "
        "start the gateway with --domain, or create a token, because any web page could point such "
        "a name to the gateway",
    )


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def make_cookie(
    name: str, value: str, *, is_secure: bool, valid_s: int | None = None, same_site: str = "Strict"
) -> bytes:
    """Return the value of the header `Set-Cookie`. Scripts cannot read the cookie.

    Args:
        name: Name of the cookie, as for `find_cookie`.
        value: The value of the cookie.
        is_secure: Whether the page uses HTTPS.
        valid_s: After this time, the browser forgets the cookie; None: when it is closed.
        same_site: The value of the attribute `SameSite`.
    """
    name, secure = (_HOST_PREFIX + name, "; Secure") if is_secure else (name, "")
    age = "" if valid_s is None else f"; Max-Age={valid_s}"
    return f"{name}={value}{age}{secure}; Path=/; HttpOnly; SameSite={same_site}".encode()


def find_cookie(headers: Headers, name: str = COOKIE) -> str:
    """Return the value of a cookie, by default the token of a session; empty if there is none."""
    pairs = [part.strip().partition("=") for part in headers.get("cookie").split(";")]
    for wanted in (_HOST_PREFIX + name, name):
        found = {value for key, _, value in pairs if key == wanted}
        if found:
            # A page on another host of the same domain can add a second cookie.
            return found.pop() if len(found) == 1 else ""
        if came_by_https(headers):
            break
    return ""


def _find_name(key: str, headers: Headers, query: bytes) -> str:
    found = {headers.get(key)} - {""}
    found |= {value.decode("latin-1") for name, value in _split(query) if name == key.encode()}
    if len(found) > 1:
        raise InvalidArgumentError(f"{key}: the request has several values")
    validate = validate_patterns if key == _REGION else validate_name
    return validate(found.pop(), key) if found else ""


def read_query(query: bytes) -> list[tuple[str, bytes]]:
    """Return the parameters of a query, without the project and the region.

    Raises:
        InvalidArgumentError: There are too many, or a name is not UTF-8.
    """
    try:
        pairs = [(name.decode(), value) for name, value in _split(query)]
    except UnicodeDecodeError:
        raise InvalidArgumentError("the query has a name that is not UTF-8") from None
    return [pair for pair in pairs if pair[0] not in (_PROJECT, _REGION)]


def _split(query: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the parameters. `parse_qsl` would not keep bytes that are not ASCII."""
    if query.count(b"&") >= _PARAMETERS_MAX:
        raise InvalidArgumentError(f"the query has more than {_PARAMETERS_MAX} parameters")
    for part in filter(None, query.split(b"&")):
        name, _, value = part.replace(b"+", b" ").partition(b"=")
        yield unquote_to_bytes(name), unquote_to_bytes(value)
