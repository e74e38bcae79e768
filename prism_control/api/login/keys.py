"""Checks the signatures and claims of ID tokens."""

import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import jwt

from prism_contract.errors import UnauthenticatedError
from prism_control.api.login.config import LoginConfig

#: Only public-key algorithms. With symmetric ones, the client secret could sign ID tokens, and with
#: `none`, anybody could.
ALGORITHMS: Final = (
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA",
)  # fmt: skip
#: A tuple, because a malformed type such as a list cannot be looked up in a set.
_KEY_TYPES: Final = ("RSA", "EC", "OKP")
_REQUIRED_CLAIMS: Final = ("iss", "sub", "aud", "exp", "iat")
#: Allowed clock skew between the provider and this node.
_LEEWAY_S: Final = 60
#: After this time, the keys are fetched again, so that a withdrawn key is not accepted for longer.
_KEYS_VALID_S: Final = 3600
#: An unknown key can be new. It causes a fetch only if the keys are older than this, so that a
#: provider that signs with an unpublished key does not get a request for each login.
_REFRESH_INTERVAL_S: Final = 10
#: Providers have two or three keys.
_KEYS_MAX: Final = 50
#: A longer ID token is refused before it is parsed.
_TOKEN_LENGTH_MAX: Final = 64 * 1024


class KeySet:
    """The public keys of an identity provider.

    Args:
        fetch: Returns the provider's JSON Web Key Set.
    """

    def __init__(self, fetch: Callable[[], Awaitable[dict[str, Any]]]) -> None:
        self._fetch = fetch
        self._keys: list[jwt.PyJWK] = []
        #: Monotonic time at which the keys were fetched.
        self._fetched_s = float("-inf")

    async def find(self, key_id: str | None, algorithm: str) -> jwt.PyJWK:
        """Return the key with which a token is signed.

        Args:
            key_id: Id of the key. A token needs none if there is only one key for the algorithm.
            algorithm: Algorithm of the signature.

        Raises:
            UnauthenticatedError: The provider has no such key.
        """
        age_s = time.monotonic() - self._fetched_s
        key = self._select(key_id, algorithm)
        if age_s > _KEYS_VALID_S or (key is None and age_s > _REFRESH_INTERVAL_S):
            self._keys = _read_keys(await self._fetch())
            self._fetched_s = time.monotonic()
            key = self._select(key_id, algorithm)
        if key is None:
            raise _refused("it is signed with a key that the provider does not have")
        return key

    def _select(self, key_id: str | None, algorithm: str) -> jwt.PyJWK | None:
        found = [
            key
            for key in self._keys
            if key.algorithm_name == algorithm and key_id in (None, key.key_id)
        ]
        return found[0] if len(found) == 1 else None


def _read_keys(key_set: dict[str, Any]) -> list[jwt.PyJWK]:
    """Return the keys that can sign tokens. Others are skipped, such as those for encryption."""
    keys = []
    values = key_set.get("keys")
    for value in values[:_KEYS_MAX] if isinstance(values, list) else ():
        if not isinstance(value, dict) or value.get("kty") not in _KEY_TYPES:
            continue
        if value.get("use", "sig") != "sig":
            continue
        # An RSA key without an algorithm can be used with all of them.
        is_general = value["kty"] == "RSA" and "alg" not in value
        for algorithm in ALGORITHMS[:6] if is_general else (None,):
            try:
                keys.append(jwt.PyJWK.from_dict(value, algorithm))
            except (jwt.PyJWTError, ValueError, TypeError, KeyError, NotImplementedError):
                continue
    return [key for key in keys if key.algorithm_name in ALGORITHMS]


async def verify(
    id_token: object, keys: KeySet, config: LoginConfig, nonce: str | None
) -> dict[str, Any]:
    """Return the claims of an ID token (OpenID Connect Core 1.0, section 3.1.3.7).

    Args:
        id_token: The token, as the provider has sent it.
        keys: The provider's keys.
        config: The expected issuer and audience.
        nonce: The nonce that the token must contain; None if the login has none.

    Raises:
        UnauthenticatedError: The token is not valid.
    """
    if not isinstance(id_token, str):
        raise _refused("the provider has sent none; check that `scopes` has openid")
    if len(id_token) > _TOKEN_LENGTH_MAX:
        raise _refused(f"it has more than {_TOKEN_LENGTH_MAX} characters")
    try:
        header = jwt.get_unverified_header(id_token)
        algorithm = header.get("alg")
        if algorithm not in ALGORITHMS:
            raise _refused(f"it is signed with {str(algorithm)[:20]!r}")
        key = await keys.find(header.get("kid"), algorithm)
        claims: dict[str, Any] = jwt.decode(
            id_token,
            key,
            algorithms=[algorithm],
            audience=config.audience,
            issuer=config.issuer,
            leeway=_LEEWAY_S,
            options={"require": list(_REQUIRED_CLAIMS)},
        )
    except jwt.PyJWTError as error:
        raise _refused(str(error).lower()) from None
    # A token for several clients names the client that has requested it.
    if claims.get("azp", config.client_id) != config.client_id:
        raise _refused("another client has asked for it")
    if nonce is not None and claims.get("nonce") != nonce:
        raise _refused("it belongs to another login")
    return claims


def _refused(problem: str) -> UnauthenticatedError:
    return UnauthenticatedError(f"the ID token of the identity provider is not valid: {problem}")
