"""The requests to an identity provider: OpenID Connect Discovery 1.0, RFC 6749 and RFC 8628.

Authlib makes the OAuth 2.0 and UserInfo requests. This module adds timeouts, and limits the size of
the responses.
"""

import asyncio
import json
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final

import httpx2
from authlib.integrations.base_client import OAuthError
from authlib.integrations.httpx_client import AsyncOAuth2Client
from authlib.oauth2.rfc6749.parameters import prepare_grant_uri

from prism_contract.errors import (
    IdentityProviderError,
    InvalidArgumentError,
    UnauthenticatedError,
)
from prism_contract.text_files import TextFileError, read_text
from prism_control.api.login.call_queue import ProviderCallQueue
from prism_control.api.login.config import LoginConfig, check_url
from prism_control.api.login.keys import KeySet, verify
from prism_control.api.login.person import has_roles_claim
from prism_daemon_base import caller

#: Timeout for all requests to the provider that one call of a client needs.
_TIMEOUT_S: Final = 10.0
#: An answer is held in memory. A larger one fails the request.
_ANSWER_BYTES_MAX: Final = 512 * 1024
#: How long the provider's discovery document is cached.
_DISCOVERY_VALID_S: Final = 3600
#: A larger file with the client's secret is refused.
_SECRET_BYTES_MAX: Final = 4096
_DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"
#: Answers that mean: the person has not entered the code yet (RFC 8628, section 3.5).
#: The values say after how many seconds the provider can be asked again.
_PENDING: Final = {"authorization_pending": 5, "slow_down": 10}


class PendingError(Exception):
    """The person has not entered the code yet.

    Args:
        delay_s: How long to wait before the next poll.
    """

    def __init__(self, delay_s: int) -> None:
        super().__init__()
        self.delay_s = delay_s


class _Client(AsyncOAuth2Client):
    """Authlib's client, which limits the size of responses and accepts only JSON objects.

    The client stores the tokens that it receives, so it must serve only one person.
    """

    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        body = bytearray()
        async with aclosing(await super().send(request, **options | {"stream": True})) as response:
            async for chunk in response.aiter_bytes():
                body += chunk
                if len(body) > _ANSWER_BYTES_MAX:
                    raise httpx2.HTTPError(f"its answer has more than {_ANSWER_BYTES_MAX} bytes")
        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        answer = answer if isinstance(answer, dict) else {}
        status = response.status_code
        # Authlib would mistake a failed response without the field `error` for a token.
        if status != 200 and (status >= 500 or not answer.get("error")):
            raise httpx2.HTTPError(f"{request.url} answers with status {status}")
        if answer.get("error"):
            raise OAuthError(str(answer["error"]), str(answer.get("error_description") or ""))
        return httpx2.Response(200, content=json.dumps(answer), request=request)


class Provider:
    """An identity provider. Each request has a timeout, because the provider may hang.

    Args:
        config: The provider's URL, and Prism's client settings.
    """

    def __init__(self, config: LoginConfig) -> None:
        self.config = config
        self._tls = ssl.create_default_context(cafile=config.ca_file)
        self._keys = KeySet(self._fetch_keys)
        self._discovery_document: dict[str, Any] = {}
        #: Monotonic time at which the discovery document was fetched.
        self._discovered_s = float("-inf")
        self._call_queue = ProviderCallQueue()

    async def make_url(self, redirect_uri: str, state: str, code_challenge: str) -> str:
        """Return the authorization URL (RFC 6749, section 4.1.1, and RFC 7636).

        The ID token must repeat the code challenge as its nonce. This binds the ID token to the
        client that has the code verifier.
        """
        # The discovery document is cached, so no request to the provider is needed.
        if self._has_fresh_discovery():
            page = await self._endpoint("authorization_endpoint")
        else:
            async with self._provider_call():
                page = await self._endpoint("authorization_endpoint")
        return prepare_grant_uri(
            page,
            self.config.client_id,
            "code",
            redirect_uri,
            self.config.scopes,
            state,
            nonce=code_challenge,
            code_challenge=code_challenge,
            code_challenge_method="S256",
            prompt=self.config.prompt or None,
        )

    async def start_device_login(self) -> dict[str, Any]:
        """Return the answer of the provider to a login on another device (RFC 8628, section 3.2).

        Raises:
            InvalidArgumentError: The provider has no such logins.
        """
        async with self._provider_call():
            if "device_authorization_endpoint" not in await self._discover():
                raise InvalidArgumentError(
                    f"{self.config.name} does not support device code login; use a browser on "
                    "this machine, or a token"
                )
            url = await self._endpoint("device_authorization_endpoint")
            form = {"scope": " ".join(self.config.scopes)}
            async with self._client() as client:  # Authlib has no method for this request
                auth: Any = client.client_auth(client.token_endpoint_auth_method)
                answer: dict[str, Any] = (await client.post(url, data=form, auth=auth)).json()
        required_fields = ("device_code", "user_code", "verification_uri")
        if any(not isinstance(answer.get(name), str) for name in required_fields):
            raise self._provider_error("its device authorization response is incomplete")
        return answer

    async def redeem_code(
        self, code: str, code_verifier: str, redirect_uri: str, nonce: str
    ) -> tuple[dict[str, Any], str]:
        """Return the claims of a person who has logged in, and a refresh token.

        Raises:
            UnauthenticatedError: The provider refuses the code, or its ID token is not valid.
        """
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "code_verifier": code_verifier,
            "redirect_uri": redirect_uri,
        }
        return await self._redeem(form, nonce)

    async def redeem_device_code(self, device_code: str) -> tuple[dict[str, Any], str]:
        """Return the claims of a person who has logged in on another device, and a refresh token.

        Raises:
            PendingError: They have not done so yet.
            UnauthenticatedError: They have refused, or the code has expired.
        """
        return await self._redeem({"grant_type": _DEVICE_GRANT, "device_code": device_code}, None)

    async def refresh(self, refresh_token: str) -> tuple[dict[str, Any], str]:
        """Return the current claims of a person who has logged in before, and a refresh token.

        Raises:
            UnauthenticatedError: The provider requires a new login.
        """
        form = {"grant_type": "refresh_token", "refresh_token": refresh_token}
        claims, new_refresh_token = await self._redeem(form, None)
        return claims, new_refresh_token or refresh_token

    async def _redeem(self, form: dict[str, Any], nonce: str | None) -> tuple[dict[str, Any], str]:
        async with self._provider_call():
            url = await self._endpoint("token_endpoint")
            async with self._client() as client:
                token = await client.fetch_token(url, **form)
                claims = await verify(token.get("id_token"), self._keys, self.config, nonce)
                # Several providers have groups only in UserInfo, to keep the ID token small.
                has_user_info = (
                    "access_token" in token and "userinfo_endpoint" in self._discovery_document
                )
                if has_user_info and not has_roles_claim(self.config, claims):
                    url = await self._endpoint("userinfo_endpoint")
                    user_info = (await client.get(url, auth=client.token_auth)).json()
                    if user_info.get("sub") != claims["sub"]:
                        raise self._provider_error("its UserInfo response is for another user")
                    claims = {**user_info, **claims}
        refresh_token = token.get("refresh_token")
        return claims, refresh_token if isinstance(refresh_token, str) else ""

    def _client(self) -> _Client:
        """Return a client for one person. Logins are rare, so connections are not pooled."""
        secret = self._read_secret()
        methods = self._discovery_document.get("token_endpoint_auth_methods_supported")
        in_form = secret and isinstance(methods, list) and "client_secret_post" in methods
        method = "client_secret_post" if in_form else None
        return _Client(self.config.client_id, secret, method, verify=self._tls, timeout=_TIMEOUT_S)

    def _read_secret(self) -> str:
        path = self.config.client_secret_file
        if path is None:
            return ""
        try:
            return read_text(path, bytes_max=_SECRET_BYTES_MAX).strip()
        except TextFileError as error:
            raise self._provider_error(f"the client's secret: {error}") from None
        except (OSError, ValueError):
            raise self._provider_error(f"{path}, the client's secret, cannot be read") from None

    # ── The description and the keys of the provider ─────────────────────────────────────────

    def _has_fresh_discovery(self) -> bool:
        return time.monotonic() - self._discovered_s <= _DISCOVERY_VALID_S

    async def _discover(self) -> dict[str, Any]:
        if not self._has_fresh_discovery():
            url = f"{self.config.issuer.rstrip('/')}/.well-known/openid-configuration"
            found = await self._get(url)
            if found.get("issuer") != self.config.issuer:
                raise self._provider_error(
                    f"its issuer is {str(found.get('issuer'))[:200]!r}, and not "
                    f"{self.config.issuer!r} as in --login-config"
                )
            self._discovery_document = found
            self._discovered_s = time.monotonic()
        return self._discovery_document

    async def _endpoint(self, name: str) -> str:
        url = (await self._discover()).get(name)
        try:
            return check_url(str(url), name)
        except InvalidArgumentError as error:
            raise self._provider_error(error.message) from None

    async def _fetch_keys(self) -> dict[str, Any]:
        return await self._get(await self._endpoint("jwks_uri"))

    async def _get(self, url: str) -> dict[str, Any]:
        async with _Client(verify=self._tls, timeout=_TIMEOUT_S) as client:
            return dict((await client.request("GET", url, withhold_token=True)).json())

    # ── HTTP ─────────────────────────────────────────────────────────────────────────────────

    @asynccontextmanager
    async def _provider_call(self) -> AsyncIterator[None]:
        """Limit the time and the number of calls that wait for the provider.

        Raises:
            TooManyCallsError: Too many calls are waiting already.
            IdentityProviderError: The provider does not answer, or its answer is invalid.
            PendingError: The person has not entered the code yet.
            UnauthenticatedError: The provider refuses.
        """
        async with self._call_queue.take(caller.client.get(), caller.forwarded_for_addresses()):
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    yield
            except TimeoutError:
                raise self._provider_error(f"no answer within {_TIMEOUT_S:g} s") from None
            except OAuthError as error:
                if error.error in _PENDING:
                    raise PendingError(_PENDING[error.error]) from None
                reason = str(error.description or error.error)[:300]
                text = f"{self.config.name} refuses the login: {reason}"
                raise UnauthenticatedError(text) from None
            except httpx2.HTTPError as error:
                raise self._provider_error(str(error) or type(error).__name__) from None
            except (ValueError, TypeError, AttributeError, OverflowError):
                # Authlib does not check the types of fields, such as `expires_in`.
                raise self._provider_error("its answer has an invalid field") from None

    def _provider_error(self, problem: str) -> IdentityProviderError:
        return IdentityProviderError(f"the identity provider {self.config.name} fails: {problem}")
