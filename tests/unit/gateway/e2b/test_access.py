"""A signature gives access to one file, for some time."""

import base64
import hashlib
import time
from unittest.mock import AsyncMock

import pytest
from prism.access.v1 import access_pb2 as pb

from prism_gateway.e2b.access import Access, SignedUrl
from prism_gateway.e2b.keys import Keys
from prism_gateway.responses import RefusedError

ONE = "sb-1"
OTHER = "sb-2"
KEY = "tk-1-1000"
KEYS = frozenset({"tk-2-1000", KEY})
access = Access(b"secret", AsyncMock(valid=AsyncMock(return_value=KEYS)))


def sign(path: str, operation: str, expiration: str = "") -> str:
    """Return a signature as E2B's SDKs make it."""
    text = f"{path}:{operation}:user:{access.token(ONE, KEY)}" + (
        f":{expiration}" if expiration else ""
    )
    digest = hashlib.sha256(text.encode()).digest()
    return "v1_" + base64.b64encode(digest).rstrip(b"=").decode()


def url(path: str = "/a", operation: str = "read", user: str = "user", **fields: str) -> SignedUrl:
    signature = fields.get("signature", sign("/a", "read", fields.get("expiration", "")))
    return SignedUrl(path, operation, user, signature, fields.get("expiration", ""))


async def test_a_signature_is_valid_for_its_path_and_operation_only() -> None:
    await access.check_url(ONE, url())
    for sandbox, other in (
        (OTHER, url()),
        (ONE, url(path="/b")),
        (ONE, url(operation="write")),
        (ONE, url(user="root")),
        (ONE, url(signature="é")),
    ):
        with pytest.raises(RefusedError, match="not valid"):
            await access.check_url(sandbox, other)


async def test_a_signature_expires() -> None:
    later = str(int(time.time()) + 60)
    earlier = str(int(time.time()) - 1)
    await access.check_url(ONE, url(expiration=later))
    with pytest.raises(RefusedError, match="already expired"):
        await access.check_url(ONE, url(expiration=earlier))
    with pytest.raises(RefusedError, match="not valid"):  # the expiration cannot be removed
        await access.check_url(ONE, url(signature=sign("/a", "read", later)))


async def test_a_token_is_valid_for_its_sandbox_only() -> None:
    await access.check_token(ONE, access.token(ONE, KEY))
    of_others = Access(b"other secret", AsyncMock()).token(ONE, KEY)
    for token in (access.token(OTHER, KEY), of_others, "", "é"):
        with pytest.raises(RefusedError):
            await access.check_token(ONE, token)


async def test_tokens_and_signatures_end_with_their_api_key() -> None:
    others = KEYS - {KEY}
    keys = AsyncMock(
        valid=AsyncMock(return_value=others), admit=AsyncMock(side_effect=others.__contains__)
    )
    later = Access(b"secret", keys)
    with pytest.raises(RefusedError, match="not valid"):
        await later.check_token(ONE, access.token(ONE, KEY))
    with pytest.raises(RefusedError, match="not valid"):
        await later.check_url(ONE, url())


async def test_a_rotated_api_key_gets_no_access_token_of_its_predecessor() -> None:
    cluster = AsyncMock()
    cluster.own.call.return_value = listed = pb.ListTokensResponse()
    token = listed.tokens.add(id="tk-1", role=pb.ROLE_USER)
    keys = Keys(cluster)
    for rotation_ms in (1000, 2000):
        token.create_time.FromMilliseconds(rotation_ms)
        client = AsyncMock()
        client.call.return_value = pb.Caller(tokens_required=True, token_id="tk-1")
        assert await keys.find(client) == f"tk-1-{rotation_ms}"
