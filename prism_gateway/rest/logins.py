"""Logins of the web console with the identity provider of the cluster.

`/session/login` sends the browser to the provider, which sends it back to `/session/callback`.
"""

import secrets
from typing import Final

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
#: A flag in this cookie: the page uses HTTPS.
_SECURE: Final = "https"
#: A flag in this cookie: the gateway has restarted the login by itself.
_REPEATED: Final = "repeated"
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
                # The gateway itself has no TLS. The console says which scheme its page has.
                flags = [_SECURE] if query.get("scheme") == "https" else []
                await self._start(headers, flags, send)
            else:
                raise RefusedError(404, f"{scope['path'][:200]}: there is nothing here")
        except PrismError as error:
            await send_problem_page(send, error, _PROBLEM_PAGE, _POLICY)

    async def _start(self, headers: Headers, flags: list[str], send: Send) -> None:
        is_secure = _SECURE in flags
        state = secrets.token_urlsafe(24)
        verifier = secrets.token_urlsafe(48)
        redirect_uri = _redirect_uri(headers, is_secure=is_secure)
        started = await start_login(self._cluster.own, redirect_uri, state, verifier)
        # Use SameSite=Lax, because a Strict cookie is not sent on the redirect from the provider.
        value = ".".join((state, verifier, *flags))
        cookie = make_cookie(_COOKIE, value, is_secure=is_secure, valid_s=_VALID_S, same_site="Lax")
        await _redirect(send, started.url, cookie)

    async def _finish(self, headers: Headers, query: dict[str, str], send: Send) -> None:
        state, _, rest = (find_cookie(headers, _COOKIE) or "").partition(".")
        verifier, *flags = rest.split(".")
        is_secure = _SECURE in flags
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
        request = pb.FinishLoginRequest(authorization=proof, project=query.get("project", ""))
        try:
            done = await finish_login(self._cluster.own, request)
        except UnauthenticatedError:
            if _REPEATED in flags:
                raise
            # A code works only once. If the leader fails after it has used the code, the provider
            # refuses the code of the repeated call. The person is still logged in at the provider,
            # which sends the browser back with a new code.
            await self._start(headers, [*flags, _REPEATED], send)
            return
        await _redirect(
            send,
            "/",
            make_cookie(COOKIE, done.secret, is_secure=is_secure),
            make_cookie(_COOKIE, "", is_secure=is_secure, valid_s=0),
        )


def _redirect_uri(headers: Headers, *, is_secure: bool) -> str:
    """Return the redirect URI. The provider accepts only registered redirect URIs."""
    return f"{'https' if is_secure else 'http'}://{headers.get('host')}{_CALLBACK}"


async def _redirect(send: Send, url: str, *cookies: bytes) -> None:
    headers = [(b"location", url.encode()), NO_STORE, *((b"set-cookie", each) for each in cookies)]
    await send_response(send, 303, headers=headers)
