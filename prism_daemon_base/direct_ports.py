"""How a gateway connects to a port of a sandbox without a control node in between.

The agent sends a secret to the gateway through the control plane, which has authenticated the
client. The gateway connects to the agent, and sends a greeting that is derived from the secret. The
agent responds with a proof that it knows the secret and has connected to the program. All further
data is forwarded unchanged in both directions.

In a cluster with TLS, the gateway checks the certificate of the agent, as for calls with gRPC.
"""

import asyncio
import hashlib
import secrets
import ssl
from typing import Final

#: Size of the random secret of a grant.
SECRET_BYTES: Final = 32
#: Size of what a gateway sends first. The agent finds the grant by it.
GREETING_BYTES: Final = 32
#: Size of the truncated SHA-256 with which the agent shows that it knows the secret.
PROOF_BYTES: Final = 16


def new_secret() -> bytes:
    """Return the secret of a new grant."""
    return secrets.token_bytes(SECRET_BYTES)


def greet(secret: bytes) -> bytes:
    """Return the greeting that a gateway sends first.

    The greeting is a hash, so that the agent cannot choose its bytes. This matters because the
    agent could name an address at which another service listens.
    """
    return hashlib.sha256(b"prism-gateway:" + secret).digest()


def prove(secret: bytes) -> bytes:
    """Return the agent's response to a greeting.

    Another service that listens at the address cannot know this value. So a gateway never sends a
    request to such a service, even if an agent names a wrong address.
    """
    return hashlib.sha256(b"prism-port:" + secret).digest()[:PROOF_BYTES]


def is_cut_off(connection: asyncio.BaseTransport) -> bool:
    """Return whether a TLS connection has ended without a close_notify alert.

    Anybody in the network can end a TCP connection, so the data may be truncated.
    """
    encrypted: ssl.SSLObject | None = connection.get_extra_info("ssl_object")
    if encrypted is None:
        return False
    try:
        encrypted.read(1)
    except ssl.SSLZeroReturnError:
        return False
    except ssl.SSLError:
        return True
    return False
