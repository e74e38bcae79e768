"""Logins of the web console with the identity provider of the cluster.

`/session/login` sends the browser to the provider, which sends it back to `/session/callback`.
The console names its `scheme`, because the gateway itself has no TLS. It can also name the
`project` of the session, and the `page` to which the browser returns: the part after the `#`.
"""

import secrets
from typing import Final
from urllib.parse import parse_qsl, quote, urlencode

from prism.access.v1 import login_pb2 as pb

from prism_client.aio.operations.access import finish_login, start_login
from prism_contract.errors import PrismError, UnauthenticatedError
from prism_gateway.cluster import Cluster
from prism_gateway.hosts import Headers
from prism_gateway.responses import (
    NO_STORE,
    RefusedError,
    Scope,
    Send,
    check_method,
    send_problem_page,
    send_response,
)
from prism_gateway.rest.access import COOKIE, find_cookie, make_cookie, read_query

PREFIX: Final = "/session/"
_CALLBACK: Final = "/session/callback"
#: The cookie that connects the two requests of a login. Only the browser that has begun a login can
#: end it, so nobody can make a person work in the session of somebody else.
_COOKIE: Final = "prism-login"
#: How long a person may take to log in.
_VALID_S: Final = 600
#: The parameters of /session/login. This cookie keeps them as the options of the login.
_OPTIONS: Final = ("scheme", "project", "page")
#: A further option: the gateway has restarted the login by itself.
_REPEATED: Final = "repeated"
#: Browsers drop a cookie with more than 4 KiB.
_OPTIONS_LENGTH_MAX: Final = 3500
#: The characters that stay as they are in the fragment of a URL (RFC 3986, section 3.5).
_FRAGMENT: Final = "/?:@!$&'()*+,;=%"
#: The page that a person sees if the login fails.
_PROBLEM_PAGE: Final = """<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8">
    <meta name="viewport" content="width=device-width">
    <title>Sign in · Prism</title>
    <link rel="stylesheet" href="/assets/console.css">
  </head>
  <body>
    <main class="sign-in">
      <section>
        <h1><img src="/assets/icon.svg" alt="" width="28" height="28"> Prism</h1>
        <div class="problem" role="alert"><p>{message}</p></div>
        <a class="button primary" href="/">Try again</a>
      </section>
    </main>
  </body>
</html>
"""
_POLICY: Final = b"default-src 'none'; style-src 'self'; img-src 'self'; frame-ancestors 'none'"


class Logins:
    """Sends browsers to the identity provider, and begins a session when they return.

    Args:
        cluster: Access to the cluster.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def __call__(self, scope: Scope, send: Send) -> None:
        """Serve a request. Errors are pages, because a person sees them."""
        headers = Headers(scope["headers"])
        pairs = read_query(scope["query_string"])
        query = {name: value.decode(errors="replace") for name, value in pairs}
        try:
            check_method(scope, "GET")
            if scope["path"] == _CALLBACK:
                await self._finish(headers, query, send)
            elif scope["path"] == f"{PREFIX}login":
                options = {name: query[name] for name in _OPTIONS if query.get(name)}
                await self._start(headers, options, send)
            else:
                raise RefusedError(404, f"{scope['path'][:200]}: there is nothing here")
        except PrismError as error:
            await send_problem_page(send, error, _PROBLEM_PAGE, _POLICY)

    async def _start(self, headers: Headers, options: dict[str, str], send: Send) -> None:
        kept = urlencode(options)
        if len(kept) > _OPTIONS_LENGTH_MAX:
            raise RefusedError(400, "this link is too long: sign in first, and open it again")
        is_secure = options.get("scheme") == "https"
        state = secrets.token_urlsafe(24)
        verifier = secrets.token_urlsafe(48)
        redirect_uri = _redirect_uri(headers, is_secure=is_secure)
        started = await start_login(self._cluster.own, redirect_uri, state, verifier)
        # Use SameSite=Lax, because a Strict cookie is not sent on the redirect from the provider.
        value = f"{state}.{verifier}.{kept}"
        cookie = make_cookie(_COOKIE, value, is_secure=is_secure, valid_s=_VALID_S, same_site="Lax")
        await _redirect(send, started.url, cookie)

    async def _finish(self, headers: Headers, query: dict[str, str], send: Send) -> None:
        state, _, rest = (find_cookie(headers, _COOKIE) or "").partition(".")
        verifier, _, kept = rest.partition(".")
        options = dict(parse_qsl(kept))
        is_secure = options.get("scheme") == "https"
        given = query.get("state", "")
        if not verifier or not secrets.compare_digest(given.encode(), state.encode()):
            raise RefusedError(400, "this login was not begun in this browser, or took too long")
        if "code" not in query:
            reason = query.get("error_description") or query.get("error") or "no reason"
            raise RefusedError(403, f"the identity provider refuses the login: {reason[:300]}")
        proof = pb.AuthorizationCode(
            code=query["code"],
            code_verifier=verifier,
            redirect_uri=_redirect_uri(headers, is_secure=is_secure),
        )
        request = pb.FinishLoginRequest(authorization=proof, project=options.get("project", ""))
        try:
            done = await finish_login(self._cluster.own, request)
        except UnauthenticatedError:
            if _REPEATED in options:
                raise
            # A code works only once. If the leader fails after it has used the code, the provider
            # refuses the code of the repeated call. The person is still logged in at the provider,
            # which sends the browser back with a new code.
            await self._start(headers, options | {_REPEATED: "yes"}, send)
            return
        page = quote(options.get("page", ""), safe=_FRAGMENT)
        await _redirect(
            send,
            f"/#{page}" if page else "/",
            make_cookie(COOKIE, done.secret, is_secure=is_secure),
            make_cookie(_COOKIE, "", is_secure=is_secure, valid_s=0),
        )


def _redirect_uri(headers: Headers, *, is_secure: bool) -> str:
    """Return the redirect URI. The provider accepts only registered redirect URIs."""
    return f"{'https' if is_secure else 'http'}://{headers.get('host')}{_CALLBACK}"


async def _redirect(send: Send, url: str, *cookies: bytes) -> None:
    headers = [(b"location", url.encode()), NO_STORE, *((b"set-cookie", each) for each in cookies)]
    await send_response(send, 303, headers=headers)
