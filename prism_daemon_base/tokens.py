"""The format of tokens: `prism_`, 30 random characters, and a checksum of 6 characters.

The prefix and the checksum let scanners find tokens that somebody has published by mistake, without
asking a cluster. The random part has 178 bits, so nobody can guess a token, and a digest without a
salt protects it.

With TLS, users get a token with a fingerprint at its end (`prism_contract.tokens`). Only clients
use the fingerprint; servers ignore it.
"""

import hashlib
import secrets
import string
import zlib
from typing import Final

from prism_contract.tokens import split_token

PREFIX: Final = "prism_"
#: Metadata key of a token. The value is `Bearer TOKEN`.
AUTHORIZATION: Final = "authorization"
_SCHEME: Final = "bearer "
_ALPHABET: Final = string.digits + string.ascii_uppercase + string.ascii_lowercase
#: Random letters and digits of a token: about 178 bits.
_RANDOM_LENGTH: Final = 30
#: Six digits in base 62 are the fewest that hold a CRC-32.
_CHECKSUM_LENGTH: Final = 6
_LENGTH: Final = len(PREFIX) + _RANDOM_LENGTH + _CHECKSUM_LENGTH


def create_token() -> str:
    """Return a new token."""
    body = PREFIX + "".join(secrets.choice(_ALPHABET) for _ in range(_RANDOM_LENGTH))
    return body + _checksum(body)


def is_token(text: str) -> bool:
    """Return whether a text has the format of a token and the right checksum."""
    text = split_token(text)[0]
    return (
        len(text) == _LENGTH
        and text.isascii()
        and text.startswith(PREFIX)
        and _checksum(text[:-_CHECKSUM_LENGTH]) == text[-_CHECKSUM_LENGTH:]
    )


def digest(token: str) -> bytes:
    """Return the SHA-256 digest by which the control plane identifies a token."""
    return hashlib.sha256(split_token(token)[0].encode()).digest()


def to_metadata(token: str) -> tuple[str, str]:
    """Return the metadata of a call that is made with a token."""
    return AUTHORIZATION, f"Bearer {token}"


def from_metadata(value: object) -> str:
    """Return the token in the value of `authorization`; empty if there is none."""
    if isinstance(value, str) and value[: len(_SCHEME)].lower() == _SCHEME:
        return value[len(_SCHEME) :].strip()
    return ""


def _checksum(text: str) -> str:
    number = zlib.crc32(text.encode())
    characters = []
    for _ in range(_CHECKSUM_LENGTH):
        number, index = divmod(number, len(_ALPHABET))
        characters.append(_ALPHABET[index])
    return "".join(reversed(characters))


def credential(token_id: str, token_digest: bytes) -> str:
    """Return the name of a token for nodes.

    The name changes when the token is rotated. It does not reveal the digest, which signs tickets.
    """
    version = hashlib.sha256(b"prism-grant:" + token_digest).hexdigest()[:16]
    return f"{token_id}.{version}"
