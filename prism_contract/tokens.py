"""The suffix of a token: the fingerprint of its cluster's certificate authority (`rpc.trust`)."""

import re
from typing import Final

#: The first 128 bits of a SHA-256 hash. This is enough, because an attack needs a second preimage.
FINGERPRINT: Final = re.compile(r"[0-9a-f]{32}")
_SUFFIX: Final = re.compile(rf"_({FINGERPRINT.pattern})\Z")


def split_token(token: str) -> tuple[str, str]:
    """Return the secret of a token and its fingerprint, which is empty if the token has none."""
    match = _SUFFIX.search(token)
    return (token[: match.start()], match[1]) if match else (token, "")


def with_fingerprint(token: str, fingerprint: str) -> str:
    """Return the token with a fingerprint as its suffix. An empty fingerprint changes nothing."""
    return f"{split_token(token)[0]}_{fingerprint}" if fingerprint else token
