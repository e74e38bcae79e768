"""How a gateway connects to a port of a sandbox without a control node in between.

The agent sends a secret to the gateway through the control plane, which has authenticated the
client. The gateway connects to the agent, and sends a greeting that is derived from the secret. The
agent responds with a proof that it knows the secret and has connected to the program. All further
data is forwarded unchanged in both directions.

In a cluster with TLS, the gateway checks the certificate of the agent, as for calls with gRPC.
"""

import asyncio
import hashlib
import re
import secrets
import ssl
from typing import Final

from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole

_SECRET_BYTES: Final = 32
GREETING_BYTES: Final = 32
PROOF_BYTES: Final = 16
_AGENT: Final = PeerRole.AGENT.certified_name
_AGENT_NAME: Final = re.compile(rf"([a-z0-9][-a-z0-9]{{0,62}}\.)?{re.escape(_AGENT)}")


def new_secret() -> bytes:
    """Return a secret for the connections of one client to one port."""
    return secrets.token_bytes(_SECRET_BYTES)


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


def agent_name(node: str) -> str:
    """Return the name for which clients must check this agent's certificate; empty without TLS.

    Args:
        node: Name of this node. The result includes it if the certificate is valid for this node.
    """
    certificate = tls.current_certificate()
    if certificate is None:
        return ""
    name = f"{node}.{_AGENT}"
    return name if name in certificate.names else _AGENT


def is_agent_name(name: str) -> bool:
    """Return whether a name is one that `agent_name` returns with TLS."""
    return _AGENT_NAME.fullmatch(name) is not None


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
