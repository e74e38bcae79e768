"""The requests to an identity provider: OpenID Connect Discovery 1.0, RFC 6749 and RFC 8628."""

import asyncio
import json
import ssl
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

import httpx2

from prism_common.errors import (
    IdentityProviderError,
    InvalidArgumentError,
    UnauthenticatedError,
)
from prism_control.api.login.config import LoginConfig, check_url
from prism_control.api.login.keys import KeySet, verify
from prism_control.api.login.person import has_roles_claim
from prism_control.api.login.turns import Turns
from prism_daemon import caller

#: For everything that one call of a client needs from the provider.
_TIMEOUT_S: Final = 10.0
_ANSWER_BYTES_MAX: Final = 512 * 1024
#: How long the description of the provider is used.
_DESCRIPTION_VALID_S: Final = 3600
_SECRET_LENGTH_MAX: Final = 4096
_DEVICE_GRANT: Final = "urn:ietf:params:oauth:grant-type:device_code"
#: Answers that mean: the person has not entered the code yet (RFC 8628, section 3.5).
#: The values say after how many seconds the provider can be asked again.
_PENDING: Final = {"authorization_pending": 5, "slow_down": 10}


class PendingError(Exception):
    """The person has not entered the code yet.

    Args:
        delay_s: How long to wait before the next question.
    """

    def __init__(self, delay_s: int) -> None:
        super().__init__()
        self.delay_s = delay_s


class Provider:
    """An identity provider. Each request has a time limit, so that a provider can hang.

    Args:
        config: Where it is, and how it calls Prism.
    """

    def __init__(self, config: LoginConfig) -> None:
        self.config = config
        # Logins are rare, so no connection is kept open for the next one.
        self._http = httpx2.AsyncClient(
            verify=ssl.create_default_context(cafile=config.ca_file),
            timeout=_TIMEOUT_S,
            limits=httpx2.Limits(max_keepalive_connections=0),
        )
        self._keys = KeySet(self._fetch_keys)
        self._description: dict[str, Any] = {}
        #: Monotonic time at which the description was fetched.
        self._described_s = float("-inf")
        self._turns = Turns()

    async def make_url(self, redirect_uri: str, state: str, code_challenge: str) -> str:
        """Return the page with which a person logs in (RFC 6749, section 4.1.1, and RFC 7636).

        The ID token must repeat the code challenge as its nonce. So it belongs to whoever has the
        code verifier.
        """
        if self._is_described():  # so it costs the provider nothing
            page = await self._endpoint("authorization_endpoint")
        else:
            async with self._limit():
                page = await self._endpoint("authorization_endpoint")
        query = {
            "response_type": "code",
            "client_id": self.config.client_id,
            "redirect_uri": redirect_uri,
            "scope": " ".join(self.config.scopes),
            "state": state,
            "nonce": code_challenge,
            "code_challenge": code_challenge,
            "code_challenge_method": "S256",
        }
        if self.config.prompt:
            query["prompt"] = self.config.prompt
        return f"{page}{'&' if urlsplit(page).query else '?'}{urlencode(query)}"

    async def start_device_login(self) -> dict[str, Any]:
        """Return the answer of the provider to a login on another device (RFC 8628, section 3.2).

        Raises:
            InvalidArgumentError: The provider has no such logins.
        """
        async with self._limit():
            if "device_authorization_endpoint" not in await self._describe():
                raise InvalidArgumentError(
                    f"{self.config.name} has no logins with a code; use a browser on this machine, "
                    "or a token"
                )
            url = await self._endpoint("device_authorization_endpoint")
            form = {"scope": " ".join(self.config.scopes)}
            answer = await self._post(url, form)
        texts = ("device_code", "user_code", "verification_uri")
        if any(not isinstance(answer.get(name), str) for name in texts):
            raise self._broken("its answer to a login with a code is incomplete")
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
        claims, following = await self._redeem(form, None)
        return claims, following or refresh_token

    async def _redeem(self, form: dict[str, str], nonce: str | None) -> tuple[dict[str, Any], str]:
        async with self._limit():
            answer = await self._post(await self._endpoint("token_endpoint"), form)
            claims = await verify(answer.get("id_token"), self._keys, self.config, nonce)
            if not has_roles_claim(self.config, claims):
                claims = await self._add_user_info(claims, answer.get("access_token"))
        refresh_token = answer.get("refresh_token")
        return claims, refresh_token if isinstance(refresh_token, str) else ""

    async def _add_user_info(self, claims: dict[str, Any], access_token: object) -> dict[str, Any]:
        """Return claims with those of the UserInfo endpoint (OpenID Connect Core 1.0, section 5.3).

        Several providers have groups only there, to keep the ID token small.
        """
        if not isinstance(access_token, str) or "userinfo_endpoint" not in self._description:
            return claims
        url = await self._endpoint("userinfo_endpoint")
        headers = {"authorization": f"Bearer {access_token}"}
        status, more = await self._request("GET", url, headers=headers)
        if status != 200 or more.get("sub") != claims["sub"]:
            raise self._broken(f"it does not describe the person (status {status})")
        return {**more, **claims}

    async def _post(self, url: str, form: Mapping[str, str]) -> dict[str, Any]:
        """Send a form with the client's credentials, and return the answer.

        Raises:
            PendingError: The person has not entered the code yet.
            UnauthenticatedError: The provider refuses.
        """
        fields, auth = {**form, "client_id": self.config.client_id}, None
        if secret := self._read_secret():
            methods = self._description.get("token_endpoint_auth_methods_supported")
            if isinstance(methods, list) and "client_secret_post" in methods:
                fields["client_secret"] = secret
            else:
                # RFC 6749, section 2.3.1: both parts are encoded as in a form.
                pair = [urlencode({"": each})[1:] for each in (self.config.client_id, secret)]
                auth = httpx2.BasicAuth(*pair)
        status, answer = await self._request("POST", url, data=fields, auth=auth)
        if status == 200:
            return answer
        error = str(answer.get("error", ""))[:100]
        if error in _PENDING:
            raise PendingError(_PENDING[error])
        if status >= 500 or not error:
            raise self._broken(f"status {status}")
        reason = str(answer.get("error_description") or error)[:300]
        raise UnauthenticatedError(f"{self.config.name} refuses the login: {reason}")

    def _read_secret(self) -> str:
        path = self.config.client_secret_file
        if path is None:
            return ""
        try:
            with open(path, encoding="utf-8") as file:
                return file.read(_SECRET_LENGTH_MAX).strip()
        except (OSError, ValueError):
            raise self._broken(f"{path}, the client's secret, cannot be read") from None

    # ── The description and the keys of the provider ─────────────────────────────────────────

    def _is_described(self) -> bool:
        return time.monotonic() - self._described_s <= _DESCRIPTION_VALID_S

    async def _describe(self) -> dict[str, Any]:
        if not self._is_described():
            url = f"{self.config.issuer.rstrip('/')}/.well-known/openid-configuration"
            status, found = await self._request("GET", url)
            if status != 200:
                raise self._broken(f"{url} answers with status {status}")
            if found.get("issuer") != self.config.issuer:
                raise self._broken(
                    f"its issuer is {str(found.get('issuer'))[:200]!r}, and not "
                    f"{self.config.issuer!r} as in --login-config"
                )
            self._description, self._described_s = found, time.monotonic()
        return self._description

    async def _endpoint(self, name: str) -> str:
        url = (await self._describe()).get(name)
        try:
            return check_url(str(url), name)
        except InvalidArgumentError as error:
            raise self._broken(error.message) from None

    async def _fetch_keys(self) -> dict[str, Any]:
        url = await self._endpoint("jwks_uri")
        status, answer = await self._request("GET", url)
        if status != 200:
            raise self._broken(f"{url} answers with status {status}")
        return answer

    # ── HTTP ─────────────────────────────────────────────────────────────────────────────────

    @asynccontextmanager
    async def _limit(self) -> AsyncIterator[None]:
        """Limit the time and the number of calls that wait for the provider.

        Raises:
            TooManyCallsError: Too many wait already.
            IdentityProviderError: The provider does not answer.
        """
        async with self._turns.take(caller.client.get(), caller.http_client()):
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    yield
            except TimeoutError:
                raise self._broken(f"no answer within {_TIMEOUT_S:g} s") from None
            except httpx2.HTTPError as error:
                raise self._broken(str(error) or type(error).__name__) from None

    async def _request(self, method: str, url: str, **options: Any) -> tuple[int, dict[str, Any]]:
        """Return the status and the JSON object of an answer; an empty one if it has none."""
        body = bytearray()
        async with self._http.stream(method, url, **options) as response:
            async for chunk in response.aiter_bytes():
                body += chunk
                if len(body) > _ANSWER_BYTES_MAX:
                    raise self._broken(f"its answer has more than {_ANSWER_BYTES_MAX} bytes")
        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        return response.status_code, answer if isinstance(answer, dict) else {}

    def _broken(self, problem: str) -> IdentityProviderError:
        return IdentityProviderError(f"the identity provider {self.config.name} fails: {problem}")
