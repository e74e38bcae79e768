"""Access to single sandboxes and volumes: tokens, and signatures of file URLs.

A token is derived from the id of the sandbox, the client's API key and a secret, so no gateway has
to store it. It is valid as long as the API key is.
"""

import base64
import hashlib
import hmac
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from prism_contract.numerals import is_integer, parse_integer
from prism_gateway.e2b.keys import Keys
from prism_gateway.responses import RefusedError

#: "envd": commands and files. "traffic": the ports of a private sandbox. "upload": one file of a
#: template. "volume": the files of a volume.
Purpose = Literal["envd", "traffic", "upload", "volume"]


@dataclass(frozen=True, slots=True)
class SignedUrl:
    """The parameters of a signed file URL.

    Attributes:
        path: The path, exactly as it appears in the URL.
        operation: "read" or "write".
        user: The user, exactly as it appears in the URL.
        signature: The signature.
        expiration: Seconds since 1970 until which the URL is valid; empty means always.
    """

    path: str
    operation: str
    user: str
    signature: str
    expiration: str


class Access:
    """Issues and checks access tokens. A request is aborted if its API key is revoked.

    Args:
        secret: Shared by all gateways of a cluster. Whoever has it can use every sandbox.
        keys: The API keys that are valid.
    """

    def __init__(self, secret: bytes, keys: Keys) -> None:
        self._secret = secret
        self._keys = keys

    def token(self, sandbox_id: str, key: str, purpose: Purpose = "envd") -> str:
        """Return the token for the commands and files of a sandbox, or for its ports.

        Args:
            sandbox_id: The sandbox.
            key: The id of the client's API key; see `Keys`.
            purpose: What the token is for.
        """
        text = f"{purpose}:{sandbox_id}:{key}".encode()
        return f"{key}.{hmac.digest(self._secret, text, 'sha256').hex()}"

    async def admit(self, sandbox_id: str, token: str, purpose: Purpose = "envd") -> bool:
        """Return whether a token belongs to a sandbox and to a valid API key."""
        key = token.rpartition(".")[0]
        expected = self.token(sandbox_id, key, purpose)
        is_issued = hmac.compare_digest(token.encode(), expected.encode())
        return is_issued and await self._keys.admit(key)

    async def check_token(self, sandbox_id: str, token: str) -> None:
        """Check the token of a request for commands or files.

        Raises:
            RefusedError: It is missing, belongs to another sandbox, or its API key was revoked.
        """
        if not await self.admit(sandbox_id, token):
            raise RefusedError(
                401, f"the access token is {'not valid' if token else 'missing'}; connect again"
            )

    def find_signer(self, sandbox_id: str, url: SignedUrl, keys: Collection[str]) -> str | None:
        """Return the API key whose sandbox token has signed a URL; None if there is none."""
        given = url.signature.encode()
        for key in keys:
            if hmac.compare_digest(given, self._sign(sandbox_id, url, key).encode()):
                return key
        return None

    def _sign(self, sandbox_id: str, url: SignedUrl, key: str) -> str:
        parts = [url.path, url.operation, url.user, self.token(sandbox_id, key)]
        if url.expiration:
            parts.append(url.expiration)
        digest = hashlib.sha256(":".join(parts).encode()).digest()
        return f"v1_{base64.b64encode(digest).rstrip(b'=').decode()}"

    async def check_url(self, sandbox_id: str, url: SignedUrl) -> None:
        """Check the signature of a URL.

        Raises:
            RefusedError: It is not valid, or has expired.
        """
        key = self.find_signer(sandbox_id, url, await self._keys.valid())
        if key is None or not await self._keys.admit(key):
            raise RefusedError(401, "the signature of the URL is not valid")
        end = url.expiration
        if end and not (is_integer(end) and len(end) <= 20 and time.time() <= parse_integer(end)):
            raise RefusedError(401, "signature is already expired")
