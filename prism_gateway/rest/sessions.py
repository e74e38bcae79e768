"""Browser sessions at /session: a cookie that scripts cannot read holds the token."""

import asyncio
import contextlib
from typing import Any, Final

from google.protobuf import json_format

from prism_client.aio.operations.access import end_login, get_caller, get_login_provider
from prism_contract.errors import InvalidArgumentError, PrismError, UnauthenticatedError
from prism_contract.limits import KIB
from prism_daemon_base.tokens import is_token
from prism_gateway.cluster import Cluster
from prism_gateway.hosts import Headers
from prism_gateway.json_limits import parse_json
from prism_gateway.responses import (
    NO_STORE,
    Receive,
    Scope,
    Send,
    check_method,
    read_body,
    send_json,
)
from prism_gateway.rest.access import COOKIE, Access, find_cookie, make_cookie

#: The body of a login has only a token. A larger one is refused.
_BODY_BYTES_MAX: Final = 4 * KIB
#: How long a browser that signs out may wait for the cluster.
_END_TIMEOUT_S: Final = 5.0


class Sessions:
    """Signs people in and out.

    Args:
        cluster: Access to the cluster.
        access: Authenticates requests.
    """

    def __init__(self, cluster: Cluster, access: Access) -> None:
        self._cluster = cluster
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request.

        Raises:
            UnauthenticatedError: The token to sign in with is not valid.
        """
        check_method(scope, "GET", "POST", "DELETE")
        method = scope["method"]
        if method != "DELETE":  # a browser can sign out while the cluster is down
            await self._cluster.update_policy()
        headers = Headers(scope["headers"])
        self._access.check_page(headers)
        # The gateway itself has no TLS. A browser says which scheme its page has.
        is_secure = headers.get("origin").startswith("https:")
        if method == "GET":
            await _answer(send, await self._describe(scope))
        elif method == "POST":
            token = _read_token(await read_body(receive, _BODY_BYTES_MAX))
            caller = await get_caller(self._cluster.connect(token))
            await _answer(
                send, self._to_state(caller), make_cookie(COOKIE, token, is_secure=is_secure)
            )
        elif method == "DELETE":
            await self._end_login(find_cookie(headers))
            await _answer(send, {}, make_cookie(COOKIE, "", is_secure=is_secure, valid_s=0))

    async def _end_login(self, token: str) -> None:
        """Revoke the token of a session, if it comes from a login with the identity provider."""
        # Without the cookie, the token is gone from the browser, also if the cluster is down.
        with contextlib.suppress(PrismError, TimeoutError):
            async with asyncio.timeout(_END_TIMEOUT_S):
                await end_login(self._cluster.connect(token))

    async def _describe(self, scope: Scope) -> dict[str, Any]:
        try:
            caller = await get_caller(await self._access.connect(scope))
        except UnauthenticatedError:
            return {"signedIn": False, "tokensRequired": True, **await self._find_provider()}
        provider = await self._find_provider() if caller.tokens_required else {}
        return {**self._to_state(caller), **provider}

    async def _find_provider(self) -> dict[str, str]:
        """Return the name of the identity provider with which people sign in, if there is one."""
        found = await get_login_provider(self._cluster.own)
        return {"provider": found.name} if found.name else {}

    def _to_state(self, caller: Any) -> dict[str, Any]:
        return {
            "signedIn": caller.tokens_required,
            "tokensRequired": caller.tokens_required,
            "caller": json_format.MessageToDict(caller),
        }


def _read_token(body: bytes) -> str:
    try:
        token = parse_json(body)["token"]
    except (InvalidArgumentError, KeyError, TypeError):
        raise InvalidArgumentError('the body must be {"token": "…"}', field="token") from None
    if not isinstance(token, str) or not is_token(token.strip()):
        raise UnauthenticatedError(
            "this is not a token; `prismctl token create` makes one that begins with prism_"
        )
    return token.strip()


async def _answer(send: Send, body: dict[str, Any], cookie: bytes = b"") -> None:
    headers = [NO_STORE, (b"set-cookie", cookie)] if cookie else [NO_STORE]
    await send_json(send, 200, body, headers)
