"""The certificates with which the proxy answers for hosts.

Each sandbox has its own certificate authority, which only this sandbox trusts. Unless the proxy
serves the sandbox's downloads, the authority is valid only for the hosts of its secrets and of its
model.
"""

import contextlib
import os
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Final

from cryptography import x509

from prism_agent.network.proxy.trust import CERTIFICATES
from prism_daemon_base import certificates
from prism_daemon_base.certificates import Pair, Validity

#: File in a sandbox's directory with the key and the certificate of its authority.
_FILE: Final = "authority.pem"
#: The sandbox may run for years, and its clock may be wrong.
_VALIDITY: Final = Validity(timedelta(days=3650), timedelta(days=2))
#: Programs that refuse a certificate often show the name of its authority.
_NAME: Final = f"Prism proxy: trust {CERTIFICATES}"
_END: Final = b"-----END PRIVATE KEY-----\n"


def open_authority(directory: Path, hosts: Sequence[str]) -> bytes:
    """Return the key and certificate of a sandbox's authority, and create them if needed.

    The authority is stored, so that running programs still trust it after the agent restarts.
    Blocking.

    Args:
        directory: The directory of the sandbox on this node.
        hosts: The hosts that the authority is valid for; empty means all.

    Raises:
        OSError: The file cannot be read or written.
    """
    path = directory / _FILE
    with contextlib.suppress(FileNotFoundError):
        content = path.read_bytes()
        # Check the file. A power failure can damage it, and so can the sandbox's previous node.
        with contextlib.suppress(Exception):
            issue(content, ["prism.invalid"])
            return content
    content = _encode(certificates.create_authority(_NAME, _VALIDITY, hosts))
    write_authority(directory, content)
    return content


def read_authority(directory: Path) -> bytes:
    """Return the result of `open_authority`, for another node; empty if there is none. Blocking."""
    try:
        return (directory / _FILE).read_bytes()
    except FileNotFoundError:
        return b""


def write_authority(directory: Path, content: bytes) -> None:
    """Store the authority of a sandbox. Blocking. Raises OSError."""
    temporary = (directory / _FILE).with_suffix(".new")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
    temporary.rename(directory / _FILE)


def read_certificate(directory: Path) -> bytes:
    """Return the certificate of a sandbox's authority, without its key. Blocking.

    Raises:
        OSError: The file cannot be read.
    """
    return (directory / _FILE).read_bytes().partition(_END)[2]


def issue(authority: bytes, hosts: Sequence[str]) -> bytes:
    """Return a new key with a certificate for some hosts.

    Args:
        authority: The result of `open_authority`.
        hosts: The names of the hosts.
    """
    key_text, end, certificate_text = authority.partition(_END)
    issuer = certificates.read_pair(key_text + end, certificate_text)
    names = [x509.DNSName(host) for host in hosts]
    return _encode(
        certificates.issue(issuer, "Prism proxy", names, _VALIDITY, [certificates.SERVER])
    )


def _encode(pair: Pair) -> bytes:
    return pair.key_pem() + pair.certificate_pem()
