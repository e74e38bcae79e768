"""Tickets: temporary credentials for one port of one sandbox, which can be put in a URL.

A ticket is signed with the digest of a token and a key of the cluster. Every control node has both,
so each of them can verify a ticket, and a ticket becomes invalid as soon as its token is revoked.
Nobody can derive the token from a ticket, and nobody can forge a ticket from a backup, which does
not contain the key.
"""

import base64
import hmac
import re
import time
from dataclasses import dataclass
from typing import Final

from prism_contract.numerals import parse_integer

PREFIX: Final = "port_"
_TICKET: Final = re.compile(
    r"port_(sb-[0-9a-f]{20})\.([1-9][0-9]{0,4})\.([0-9]{1,12})\.(tk-[0-9a-f]{1,40})\.[\w-]{43}",
    re.ASCII,
)
#: Size of each half of a signature.
_HALF_BYTES: Final = 16
#: Characters at the end of a ticket that depend on the second half of its signature.
_SECOND_HALF_CHARACTERS: Final = 22


@dataclass(frozen=True, slots=True)
class Ticket:
    """The claims of a ticket. Do not trust them until `is_signed_by` has verified the signature.

    Attributes:
        sandbox_id: Id of the sandbox.
        port: The port that may be used.
        expire_s: When the ticket expires, in seconds since 1970.
        token_id: Id of the token for which the ticket was created.
    """

    sandbox_id: str
    port: int
    expire_s: int
    token_id: str

    def sign(self, digest: bytes, key: bytes) -> str:
        """Return the text of the ticket, signed with the digest of its token and a key.

        The first half of the signature needs only the digest, which other regions have too.
        """
        body = f"{PREFIX}{self.sandbox_id}.{self.port}.{self.expire_s}.{self.token_id}"
        signature = b"".join(
            hmac.digest(secret, body.encode(), "sha256")[:_HALF_BYTES]
            for secret in (digest, digest + key)
        )
        return f"{body}.{base64.urlsafe_b64encode(signature).rstrip(b'=').decode()}"

    def is_signed_by(self, digest: bytes, key: bytes, text: str) -> bool:
        """Return whether the text of this ticket was signed with this digest and key."""
        return hmac.compare_digest(self.sign(digest, key).encode(), text.encode())

    def is_signed_for(self, digest: bytes, text: str) -> bool:
        """Return whether the text of this ticket was signed with this digest, and any key."""
        end = -_SECOND_HALF_CHARACTERS
        return hmac.compare_digest(self.sign(digest, b"")[:end].encode(), text[:end].encode())

    @property
    def left_s(self) -> int:
        """Seconds until the ticket expires; 0 after that."""
        return max(0, self.expire_s - int(time.time()))


def parse(text: str) -> Ticket | None:
    """Parse a ticket without verifying it; return None if the text is not a ticket."""
    match = _TICKET.fullmatch(text)
    return (
        Ticket(match[1], parse_integer(match[2]), parse_integer(match[3]), match[4])
        if match
        else None
    )
